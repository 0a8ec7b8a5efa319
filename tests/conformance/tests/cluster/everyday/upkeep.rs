//! Logins, followed tags and full disks, and the example that uses all of it.

use super::common::{becomes, build, build_with, configure, create, fill_disk, form, own, refused, run, shell};
use super::https::get;
use crate::swarm::{leader, logged, on_all, running, settled, tasks};
use anyhow::{Result, ensure};
use serde_json::json;
use skep_conformance::{Cli, KillOnDrop, Lab, Node, wait};

/// Passwords, each with its hash by bcrypt.
const PASSWORDS: [(&str, &str); 2] = [
    ("first", "$2b$04$TokylAJgxFxrYY7Mx6h7i.W4RfKJtXIFh9RwYOVIeCy/CSsB9PqFi"),
    ("second", "$2b$04$azoav7M1PhwSZ0tbWDWsD.hd15xkAKJQWH74gV/Y603yJi/HTlqaG"),
];

pub(super) fn renewed_logins(lab: &Lab) -> Result<()> {
    let manager = lab.node(1);
    let registry = format!("{}:5000", manager.address());
    on_all(lab, |node| configure(node, &json!({"insecure-registries": [registry]}).to_string()))?;
    form(lab, 1)?;
    let config = json!({
        "version": "0.1", "storage": {"inmemory": {}}, "http": {"addr": ":5000"},
        "auth": {"htpasswd": {"realm": "test", "path": "/run/htpasswd"}},
    });
    let change_to = |(password, hash): (&str, &str)| {
        shell(manager, &format!("echo 'robot:{hash}' >/run/htpasswd"))?;
        wait::until("a login", || {
            manager.ok_with_input(&["login", "-u", "robot", "--password-stdin", &registry], password)
        })
    };
    let serve = format!(
        "touch /run/htpasswd; echo '{config}' >/run/registry.yml; exec docker-registry serve /run/registry.yml >/dev/null 2>&1"
    );
    let _server = KillOnDrop(manager.spawn_inside(&["sh", "-c", &serve])?);
    change_to(PASSWORDS[0])?;
    let image = format!("{registry}/web");
    build(manager, &image, "private")?;
    run(manager, &format!("push {image}"))?;
    run(manager, &format!("rmi {image}"))?;
    create(manager, "held", &format!("--with-registry-auth --replicas 0 --constraint node.role==worker {image}"))?;
    change_to(PASSWORDS[1])?;
    run(manager, "service scale -d held=1")?;
    settled(manager, "held", 1)?;
    ensure!(tasks(manager, "held")?.len() == 1, "a pull failed");
    Ok(())
}

/// The client of Docker 29 sends `rollback=none` with every update.
pub(super) fn rollback_none(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    create(manager, "web", "--replicas 0 --no-resolve-image busybox")?;
    for (option, status, label) in [("none", 200, "none"), ("other", 400, "none")] {
        wait::until("an update of the present version", || {
            let mut service = manager.get("/services/web")?;
            service["Spec"]["Labels"] = json!({"sent": option});
            let path = format!("/services/web/update?version={}&rollback={option}", service["Version"]["Index"]);
            let (got, body) = manager.request("POST", &path, Some(&service["Spec"]), wait::DEADLINE)?;
            ensure!(got == status, "{got} {body}");
            Ok(())
        })?;
        ensure!(manager.get("/services/web")?["Spec"]["Labels"]["sent"] == label);
    }
    Ok(())
}

/// A service that needs a device and follows its tag.
pub(super) fn through_faults(lab: &Lab) -> Result<()> {
    let workers = [lab.node(4), lab.node(5)];
    for worker in workers {
        configure(worker, r#"{"allow-services": ["/dev/full"], "prune-images-at": 80}"#)?;
    }
    form(lab, 3)?;
    let builder = lab.node(1);
    let first = leader(lab, lab.node(1))?;
    let others: Vec<&Node> = lab.nodes()[..3].iter().filter(|node| node.number() != first.number()).collect();
    let asked = own(others[0]);
    let serves = |text: &str| {
        becomes(text, || asked.ok(&["exec", "web.1", "sh", "-c", "test -c /dev/given && cat /www/index.html"]))
    };
    build(builder, "web", "first")?;
    create(&own(builder), "web", "--device /dev/full:/dev/given --follow-tag 1s --update-monitor 1s web")?;
    serves("first")?;

    // The leader dies while the tag moves.
    build(builder, "web", "second")?;
    first.kill_daemon()?;
    leader(lab, others[0])?;
    first.start_daemon()?;
    serves("second")?;
    build(builder, "web", "third")?;
    serves("third")?;

    // The disk fills: images of previous versions are pruned, and the task's image stays.
    let task = settled(others[0], "web", 1)?.remove(0);
    let (home, spare) = if task.node == workers[0].name() { workers } else { [workers[1], workers[0]] }.into();
    create(&asked, "once", &format!("--mode replicated-job --constraint node.hostname=={} busybox true", home.name()))?;
    becomes("busybox", || run(home, "images"))?;
    run(&asked, "service rm once")?;
    becomes("[]", || Ok(format!("[{}]", run(home, "ps -aq --filter name=^once")?)))?;
    fill_disk(home, 0)?;
    logged(home, "removed an unused image")?;
    ensure!(settled(others[0], "web", 1)?[0].id == task.id);

    // The task goes to the only other node that allows its device.
    home.power_off()?;
    becomes(spare.name(), || {
        Ok(format!("{:?}", running(others[0], "web")?.iter().map(|task| &task.node).collect::<Vec<_>>()))
    })?;
    serves("third").map(drop)
}

/// A service keeps its build when the node that made it goes away, and only an older one is left.
pub(super) fn older_builds(lab: &Lab) -> Result<()> {
    form(lab, 3)?;
    on_all(lab, |node| node.import_busybox())?;
    let skep = own(lab.node(1));
    let old = lab.node(2);
    let new = lab.node(3);
    let id_on = |node: &Node| run(node, "inspect --format {{.Id}} web");
    let pinned = |name: &str| Ok(lab.node(1).get(&format!("/services/{name}"))?["Skep"]["ImageID"].to_string());
    build(old, "web", "old")?;
    build(new, "web", "new")?;
    let old_id = id_on(old)?;
    let new_id = id_on(new)?;
    // One more tag does not make it the newest build of the first.
    run(old, "tag web web:backup")?;
    becomes("backup", || run(&skep, "image ls --swarm"))?;
    becomes(&new_id, || Ok(lab.node(1).get("/skep/images/pin?image=web")?.to_string()))?;
    create(&skep, "web", "--constraint node.hostname==h1 --follow-tag 1s --update-monitor 100ms web")?;
    create(&skep, "still", "--replicas 0 web")?;
    settled(lab.node(1), "web", 1)?;

    new.stop_daemon()?;
    becomes("the one on node h2 is older", || run(&skep, "service why web"))?;
    let warned = wait::until("an update", || warnings(&skep, "service update -d --force still"))?;
    ensure!(warned.contains("the one on node h2 is older"), "{warned}");
    ensure!(pinned("web")?.contains(&new_id) && pinned("still")?.contains(&new_id));

    run(old, "tag web web")?;
    becomes(&old_id, || pinned("web")).map(drop)
}

/// Returns the standard error of a command that succeeds.
pub(super) fn warnings(client: &Cli, line: &str) -> Result<String> {
    let output = client.command(&line.split_whitespace().collect::<Vec<_>>()).output()?;
    let warned = String::from_utf8_lossy(&output.stderr).into_owned();
    ensure!(output.status.success(), "{line}: {warned}");
    Ok(warned)
}

/// Data that a new task would not find, of an image that only another node has.
pub(super) fn data_warnings(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let skep = own(lab.node(1));
    let worker = lab.node(2);
    worker.import_busybox()?;
    build_with(worker, "db", "VOLUME /db/data")?;
    becomes("db", || run(&skep, "image ls --swarm --format {{.Repository}}"))?;
    let warned = warnings(&skep, "service create -d --name db --replicas 0 --mount src=db,dst=/db db")?;
    ensure!(warned.contains("VOLUME /db/data") && warned.contains("mount at /db does not"), "{warned}");
    let warned = warnings(&skep, "service update -d --env-add A=1 db")?;
    ensure!(warned.contains("VOLUME /db/data"), "{warned}");
    becomes("warning: service db: image db", || run(&skep, "service why db"))?;
    let bound = "src=host,dst=/db/data,volume-opt=type=none,volume-opt=o=bind,volume-opt=device=/srv";
    let warned = warnings(&skep, &format!("service update -d --mount-add {bound} db"))?;
    ensure!(warned.contains("o=bind") && !warned.contains("VOLUME"), "{warned}");
    let warned = warnings(&skep, "service update -d --constraint-add node.hostname==h2 db")?;
    ensure!(warned.is_empty(), "{warned}");
    Ok(())
}

/// A stack and a compose project of one name have the same volumes.
pub(super) fn compose_beside_a_stack(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = own(lab.node(1));
    let worker = own(lab.node(2));
    let file = lab.node(1).scratch().join("compose.yaml");
    let db = json!({
        "image": "busybox", "command": "sleep 100000", "stop_grace_period": "100ms", "volumes": ["db:/db"],
        "network_mode": "none", "deploy": {"placement": {"constraints": ["node.role==worker"]}},
    });
    std::fs::write(&file, json!({"services": {"db": db}, "volumes": {"db": {}}}).to_string())?;
    let compose = format!("compose -f {} -p shop", file.display());
    let deploy = format!("stack deploy --detach -c {} shop", file.display());
    run(&manager, &format!("{compose} up -d"))?;
    refused(&manager, &deploy, "volume shop_db, which container shop-db-1")?;
    run(&manager, &format!("{compose} stop"))?;
    run(&manager, &deploy)?;
    settled(lab.node(1), "shop_db", 1)?;
    for client in [&manager, &worker] {
        for verb in ["up -d", "run --rm db true", "create", "start", "restart", "scale db=2"] {
            refused(client, &format!("{compose} {verb}"), "the running stack shop")?;
        }
    }
    ensure!(warnings(&manager, &format!("{compose} down -v"))?.contains("volume shop_db is kept"));
    run(&manager, "volume inspect shop_db").map(drop)
}

pub(super) fn example(lab: &Lab) -> Result<()> {
    let manager = lab.node(1);
    let skep = own(lab.node(1));
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/everyday");
    // No ACME CA is reachable, so a self-signed certificate is used.
    configure(manager, r#"{"acme-directory": "https://127.0.0.1:1/dir"}"#)?;
    form(lab, 1)?;
    skep.ok(&["build", "-t", "site", directory])?;
    skep.ok(&["stack", "deploy", "-c", &format!("{directory}/compose.yaml"), "everyday"])?;
    settled(manager, "everyday_site", 3)?;
    becomes("hello", || get(lab, lab.node(2), "app.example.com", "/", &["--insecure"]))?;
    let home = settled(manager, "everyday_notes", 1)?.remove(0).node;
    becomes("everyday_notes", || run(&skep, "volume ls --swarm"))?;
    run(&skep, "service run everyday_report")?;
    ensure!(run(&skep, "service runs --format {{.Node}} everyday_report")? == home);
    Ok(())
}
