//! Tests that images are transferred between nodes, kept for rollbacks, and updated when followed tags move.

use super::common::{
    becomes, build, build_with, configure, create, fill_disk, form, free_disk, holds, own, refused, run, shell,
};
use crate::swarm::{leader, logged, on_all, settled, tasks};
use anyhow::{Result, ensure};
use serde_json::json;
use skep_conformance::{KillOnDrop, Lab, Node, wait};
use std::fs;
use std::time::Duration;

/// Waits until so many tasks of `web` run, and all have `text`.
fn all_have(manager: &Node, replicas: usize, text: &str) -> Result<()> {
    wait::until(text, || {
        for task in settled(manager, "web", replicas)? {
            let found = own(manager).ok(&["exec", &task.id, "cat", "/www/index.html"])?;
            ensure!(found == text, "{} has {found}", task.node);
        }
        Ok(())
    })
}

pub(super) fn built(lab: &Lab) -> Result<()> {
    lab.form_swarm(1, &["--task-history-limit", "1"])?;
    let manager = lab.node(1);
    let closed = lab.node(2);
    let builder = lab.node(3);
    let table =
        || own(manager).ok(&["image", "ls", "--swarm", "--format", "{{.Repository}} {{.Nodes}}: {{.Services}}"]);
    // In a filter chain, skep would accept the port inside the link.
    closed.inside_ok(&[
        "nft",
        "table inet own { chain out { type route hook output priority 0; tcp dport 7946 reject with tcp reset; }; }",
    ])?;
    builder.import_busybox()?;
    build(builder, "web", "first")?;
    becomes("web h3", table)?;
    create(manager, "web", "--replicas 3 --update-parallelism 0 --update-monitor 100ms --rollback-parallelism 0 web")?;
    all_have(manager, 3, "first")?;
    logged(manager, "came from another node directly")?;
    logged(closed, "came from another node through the leader")?;
    becomes("web h1, h2, h3: web", table)?;
    ensure!(!shell(builder, "ss -ltn")?.contains(":7946"), "the port stays open");

    build(builder, "web", "second")?;
    becomes("web h3: \n", || Ok(table()? + " \n"))?;
    run(manager, "service scale -d web=4")?;
    all_have(manager, 4, "first")?;
    run(manager, "service update -d --force web")?;
    all_have(manager, 4, "second")?;

    run(&own(manager), "system prune --all-nodes --all --force")?;
    let kept = wait::until("one copy of the previous image", || {
        let row = table()?.lines().find(|row| row.ends_with("web (previous)")).unwrap_or_default().to_owned();
        ensure!(!row.is_empty() && !row.contains(','), "{}", table()?);
        Ok(row)
    })?;
    on_all(lab, |node| run(node, "image prune --all --force").map(drop))?;
    becomes(&kept, table)?;
    run(manager, "service rollback -d web")?;
    all_have(manager, 4, "first")
}

pub(super) fn of_a_registry(lab: &Lab) -> Result<()> {
    let manager = lab.node(1);
    let skep = own(lab.node(1));
    let registry = format!("{}:5000", manager.address());
    on_all(lab, |node| configure(node, &json!({"insecure-registries": [registry]}).to_string()))?;
    form(lab, 1)?;
    let [config, log] = ["registry.yml", "registry.log"].map(|name| manager.scratch().join(name));
    let storage = json!({"filesystem": {"rootdirectory": "/var/lib/registry"}});
    fs::write(
        &config,
        json!({"version": "0.1", "log": {"level": "error"}, "storage": storage, "http": {"addr": ":5000"}}).to_string(),
    )?;
    let serve =
        format!("echo $$ >/run/registry.pid; exec docker-registry serve {} >{} 2>&1", config.display(), log.display());
    let _server = KillOnDrop(manager.spawn_inside(&["sh", "-c", &serve])?);
    wait::until("the registry", || manager.curl(&format!("http://{registry}/v2/")))?;
    let image = format!("{registry}/web:stable");
    let push = |steps: &str| {
        build_with(manager, &image, steps)?;
        run(manager, &format!("push {image}"))?;
        run(manager, &format!("rmi {image}"))
    };
    let version = |text: &str| format!("RUN mkdir /www && echo {text} >/www/index.html\nCMD [\"sleep\", \"100000\"]");

    // An image that no node has is looked up in its registry.
    push("VOLUME /data")?;
    let warned = super::upkeep::warnings(&skep, &format!("service create -d --name idle --replicas 0 {image}"))?;
    ensure!(warned.contains("VOLUME /data"), "{warned}");
    run(manager, "service rm idle")?;

    // Of its two large layers, the manager has that of busybox.
    push(&format!("RUN head -c 3000000 /dev/urandom >/large\n{}", version("first")))?;
    let layer = run(manager, "inspect --format {{.Size}} busybox")?.parse::<u64>()? / 4;
    let flags = "--replicas 2 --constraint node.role==worker --update-parallelism 0 --rollback-parallelism 0 --update-monitor 1s";
    create(manager, "web", &format!("{flags} {image}"))?;
    all_have(manager, 2, "first")?;
    let is_layer = |line: &&str| {
        line.contains("\"GET /v2/")
            && line.contains("/blobs/")
            && line.split(' ').nth(9).and_then(|bytes| bytes.parse().ok()) > Some(layer)
    };
    let asked = fs::read_to_string(&log)?;
    ensure!(asked.lines().filter(is_layer).count() == 1, "{asked}");

    // Two other images on one new base, each for another node, at the same time.
    build_with(manager, "base", "RUN head -c 3000000 /dev/urandom >/shared")?;
    let twins = [("left", "h2"), ("right", "h3")];
    for (name, _) in twins {
        let twin = format!("{registry}/{name}");
        build_with(manager, &twin, &format!("FROM base\nRUN echo {name} >/own\nCMD [\"sleep\", \"100000\"]"))?;
        run(manager, &format!("push {twin}"))?;
        run(manager, &format!("rmi {twin}"))?;
    }
    run(manager, "rmi base")?;
    for (name, node) in twins {
        create(manager, name, &format!("--constraint node.hostname=={node} {registry}/{name}"))?;
    }
    for (name, _) in twins {
        let task = settled(manager, name, 1)?.remove(0);
        ensure!(skep.ok(&["exec", &task.id, "sh", "-c", "cat /own; wc -c </shared"])? == format!("{name}\n3000000"));
    }
    let asked = fs::read_to_string(&log)?;
    ensure!(asked.lines().filter(is_layer).count() == 2, "{asked}");
    run(manager, "service rm left right")?;

    run(manager, "service update -d --label-add skep.follow-tag=1s web")?;
    // The workers copy this one from the manager, and must be able to prove its digest when they hand it back.
    build_with(manager, &image, &version("second"))?;
    run(manager, &format!("push {image}"))?;
    all_have(manager, 2, "second")?;
    run(manager, &format!("rmi {image}"))?;
    let count = |method: &str| -> Result<usize> {
        Ok(fs::read_to_string(&log)?.matches(&format!("\"{method} /v2/web/manifests/")).count())
    };
    let heads = count("HEAD")?;
    let gets = count("GET")?;
    wait::until("two more looks at the tag", || holds(count("HEAD")? + count("GET")? >= heads + gets + 2))?;
    ensure!(count("GET")? == gets, "a look at a tag that has not moved counts as a pull");
    push("CMD [\"/missing\"]")?;
    becomes("was rolled back, and is not tried again", || run(&skep, "service why web"))?;
    all_have(manager, 2, "second")?;

    let file = manager.scratch().join("compose.yaml");
    fs::write(&file, format!("name: shop\nservices:\n  db: {{image: '{image}', deploy: {{replicas: 0}}}}\n"))?;
    let deploy = format!("deploy -f {}", file.display());
    run(&skep, &deploy)?;
    let task_spec = || skep.ok(&["service", "inspect", "--format", "{{json .Spec.TaskTemplate}}", "shop_db"]);
    let deployed = task_spec()?;

    shell(manager, "kill -9 $(cat /run/registry.pid)")?;
    refused(&skep, &format!("{deploy} --pull"), "deploy without --pull")?;
    run(&skep, &format!("service update -d --image {image} shop_db"))?;
    ensure!(deployed.contains("@sha256:") && task_spec()? == deployed, "{deployed}\n{}", task_spec()?);
    run(&skep, "service update -d --constraint-rm node.role==worker --replicas 3 web")?;
    all_have(manager, 3, "second")?;
    logged(manager, "came from another node").map(drop)
}

pub(super) fn through_faults(lab: &Lab) -> Result<()> {
    form(lab, 3)?;
    let manager = lab.node(1);
    let builder = lab.node(4);
    let spare = lab.node(5);
    builder.import_busybox()?;
    build_with(builder, "large", "RUN head -c 24000000 /dev/urandom >/large\nCMD [\"sleep\", \"100000\"]")?;
    let sum = run(builder, "run --rm large sha256sum /large")?;
    becomes("large", || run(&own(manager), "image ls --swarm"))?;
    let start =
        |asked: &Node, on: &Node| create(asked, on.name(), &format!("--constraint node.hostname=={} large", on.name()));
    let is_whole = |asked: &Node, on: &Node| {
        let task = settled(asked, on.name(), 1)?.remove(0);
        ensure!(own(asked).ok(&["exec", &task.id, "sha256sum", "/large"])? == sum);
        Ok(())
    };
    let is_sending = |node: &Node| Ok::<_, anyhow::Error>(shell(node, "ss -tn state established")?.contains(":7946"));
    builder.slow_down(40, Duration::from_millis(50))?;

    let first = leader(lab, manager)?;
    let others: Vec<&Node> = lab.nodes()[..3].iter().filter(|node| node.number() != first.number()).collect();
    pins_over_a_kept_connection(others[0], "large")?;

    // The leader dies in the middle.
    start(manager, spare)?;
    becomes("true", || is_sending(builder).map(|is| is.to_string()))?;
    first.kill_daemon()?;
    is_whole(others[0], spare)?;
    first.start_daemon()?;

    // The sender loses power in the middle.
    spare.slow_down(40, Duration::from_millis(50))?;
    start(others[0], first)?;
    let sender = wait::until("a sender", || {
        [builder, spare]
            .into_iter()
            .find(|node| is_sending(node).unwrap_or(false))
            .ok_or_else(|| anyhow::anyhow!("none"))
    })?;
    sender.power_off()?;
    is_whole(others[0], first)?;
    logged(first, "did not come from a node")?;

    // The receiver's disk is full, and then has room.
    sender.power_on()?;
    sender.start_daemon()?;
    run(first, "service rm h5")?;
    becomes("[]", || Ok(format!("[{}]", run(spare, "ps -aq")?)))?;
    run(spare, "rmi large")?;
    fill_disk(spare, 8)?;
    start(first, spare)?;
    becomes("No space left", || Ok(format!("{:?}", tasks(first, "h5")?)))?;
    free_disk(spare)?;
    is_whole(first, spare)?;
    ensure!(shell(spare, "ls /var/lib/skep/image/tmp")?.is_empty());

    // Upkeep takes the copy once no service names it, and leaves a fresh build.
    run(first, "service rm h5")?;
    becomes("[]", || Ok(format!("[{}]", run(spare, "ps -aq")?)))?;
    spare.import_busybox()?;
    configure(spare, r#"{"prune-images-at": 1}"#)?;
    logged(spare, "removed an unused image")?;
    ensure!(run(spare, "images --format {{.Repository}}")? == "busybox");
    Ok(())
}

/// Checks that a full disk prunes a node's copy of an image only if another copy exists.
pub(super) fn only_copies(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    let worker = lab.node(2);
    build_with(manager, "only", "LABEL kept=yes")?;
    for image in ["only", "busybox"] {
        create(manager, image, &format!("--constraint node.role==worker {image} sleep 100000"))?;
        settled(manager, image, 1)?;
    }
    run(manager, "service rm only busybox")?;
    becomes("[]", || Ok(format!("[{}]", run(worker, "ps -aq")?)))?;
    run(manager, "rmi only")?;
    becomes("only h2\n", || {
        let table = own(manager).ok(&["image", "ls", "--swarm", "--format", "{{.Repository}} {{.Nodes}}"])?;
        Ok(table + "\n")
    })?;
    configure(worker, r#"{"prune-images-at": 1}"#)?;
    let warned = logged(worker, "the disk stays at least 1 % full")?;
    ensure!(warned.contains("only:latest") && !warned.contains("busybox"), "{warned}");
    ensure!(run(worker, "images --format {{.Repository}}")? == "only");
    Ok(())
}

/// Checks that a follower learns from the leader which image of another node is meant, without a handshake each time.
fn pins_over_a_kept_connection(follower: &Node, image: &str) -> Result<()> {
    const SERVICES: u64 = 10;
    let opened = || -> Result<u64> { Ok(shell(follower, "awk '/^Tcp: [0-9]/ {print $6}' /proc/net/snmp")?.parse()?) };
    let before = opened()?;
    for number in 0..SERVICES {
        create(&own(follower), &format!("idle{number}"), &format!("--replicas 0 --no-resolve-image {image}"))?;
    }
    let connections = opened()? - before;
    ensure!(connections < SERVICES, "{connections} connections for {SERVICES} services");
    let id = follower.get("/services/idle0")?["Skep"]["ImageID"].take();
    ensure!(id.as_str().is_some_and(|id| id.starts_with("sha256:")), "{id}");
    Ok(())
}

/// A task that is never restarted, such as a migration, needs an image that only the previous leader has.
pub(super) fn of_a_restarting_leader(lab: &Lab) -> Result<()> {
    form(lab, 3)?;
    let holder = leader(lab, lab.node(1))?;
    let other = lab.node(holder.number() % 3 + 1);
    holder.import_busybox()?;
    build(holder, "web", "one")?;
    create(&own(holder), "web", "--restart-condition none --constraint node.labels.web==yes web")?;
    holder.kill_daemon()?;
    wait::until("the next leader", || run(other, &format!("node update --label-add web=yes {}", other.name())))?;
    becomes("Preparing", || run(other, "service ps --no-trunc web"))?;
    holder.start_daemon()?;
    all_have(other, 1, "one")
}
