//! Services whose registry limits pulls, blocks layers, or lets its tokens expire.

use super::common::{becomes, build, configure, create, form, holds, own, refused, run};
use crate::swarm::{on_all, settled};
use anyhow::{Result, ensure};
use serde_json::json;
use skep_conformance::{KillOnDrop, Lab, wait};
use std::fs;

pub(super) fn limits(lab: &Lab) -> Result<()> {
    let manager = lab.node(1);
    let registry = format!("{}:5000", manager.address());
    on_all(lab, |node| configure(node, &json!({"insecure-registries": [registry]}).to_string()))?;
    form(lab, 1)?;
    let write = |name: &str, text: &str| fs::write(manager.scratch().join(name), text);
    let storage = json!({"filesystem": {"rootdirectory": "/var/lib/registry"}});
    write("registry.yml", &json!({"version": "0.1", "storage": storage, "http": {"addr": ":5001"}}).to_string())?;
    write("front.js", include_str!("limited_registry.js"))?;
    write("mode", "")?;
    let spawn = |line: &str| {
        let script = format!("cd {}; exec {line} >>registry.log 2>&1", manager.scratch().display());
        manager.spawn_inside(&["sh", "-c", &script]).map(KillOnDrop)
    };
    let _servers = [spawn("docker-registry serve registry.yml")?, spawn("node front.js")?];
    wait::until("the registry", || manager.curl(&format!("http://{registry}/v2/")))?;
    let image = format!("{registry}/web:1");
    build(manager, &image, "first")?;
    run(manager, &format!("push {image}"))?;
    run(manager, &format!("rmi {image}"))?;
    create(
        manager,
        "web",
        &format!("--replicas 0 --restart-delay 100ms --update-parallelism 0 --constraint node.role==worker {image}"),
    )?;

    for (mode, command, reason) in [
        ("limited", "service scale -d web=3", "the limit of pulls is reached; the registry asks to wait until"),
        ("blocked", "service update -d --force web", "layers are blocked"),
    ] {
        write("requests", "")?;
        write("mode", mode)?;
        run(manager, command)?;
        wait::until("each replica to fail repeatedly", || {
            let tasks = run(manager, "service ps --no-trunc web")?;
            ensure!(tasks.matches(reason).count() >= 6, "{tasks}");
            Ok(())
        })?;
        let requests = fs::read_to_string(manager.scratch().join("requests"))?;
        ensure!(requests.matches("GET /v2/web/manifests/").count() == 1, "{mode}: {requests}");
    }
    write("mode", "")?;
    settled(manager, "web", 3)?;

    write("mode", "expired")?;
    // This is what Docker's client sends.
    let pinned_image = || run(manager, "service inspect --format {{.Spec.TaskTemplate.ContainerSpec.Image}} web");
    let deployed = pinned_image()?;
    ensure!(deployed.contains('@') && manager.get(&format!("/distribution/{image}/json")).is_err());
    run(manager, &format!("service update -d --no-resolve-image --image {image} web"))?;
    ensure!(pinned_image()? == deployed, "the digest is lost");

    run(manager, "service update -d --constraint-rm node.role==worker --constraint-add node.role==manager web")?;
    wait::until("the tasks on the manager", || holds(run(manager, "ps -q")?.lines().count() == 3))?;

    write("mode", "")?;
    lab.node(2).import_busybox()?;
    build(lab.node(2), &image, "second")?;
    run(lab.node(2), &format!("push {image}"))?;
    write("mode", "blocked")?;
    run(&own(manager), "service update -d --follow-tag 1s web")?;
    becomes("following the tag: ", || run(&own(manager), "service why web"))?;
    ensure!(pinned_image()? == deployed, "an image that cannot be pulled is rolled out");
    write("mode", "")?;
    wait::until("the new image", || holds(pinned_image()? != deployed))?;
    update_stops_nothing_without_its_image(lab, &registry)?;
    release_changes_nothing_without_its_images(lab, &registry)
}

fn update_stops_nothing_without_its_image(lab: &Lab, registry: &str) -> Result<()> {
    let manager = lab.node(1);
    let set_mode = |mode: &str| fs::write(manager.scratch().join("mode"), mode);
    create(manager, "db", &format!("--update-monitor 100ms --constraint node.role==manager {registry}/web:1"))?;
    settled(manager, "db", 1)?;
    let image = format!("{registry}/web:2");
    build(lab.node(2), &image, "third")?;
    run(lab.node(2), &format!("push {image}"))?;
    run(lab.node(2), &format!("rmi {image}"))?;
    let tasks = || run(manager, "service ps -q --filter desired-state=running db");
    let status = || run(manager, "service inspect --format {{.UpdateStatus.Message}} db");
    let first = tasks()?;
    for (mode, image, reason) in [
        ("", format!("{registry}/web:mistyped"), "not found"),
        ("blocked", image.clone(), "layers are blocked"),
        ("expired", image.clone(), "denied"),
    ] {
        set_mode(mode)?;
        run(manager, &format!("service update -d --image {image} db"))?;
        becomes("update paused with no task stopped", status)?;
        ensure!(status()?.contains(reason) && tasks()? == first, "{mode}: {}", status()?);
        ensure!(run(manager, "service ls --filter name=db")?.contains("/web:1"), "{mode}: the image is not reset");
    }
    set_mode("stalled")?;
    run(manager, &format!("service update -d --image {image} --publish-add 8080:80 db"))?;
    becomes("is downloading the image", status)?;
    run(manager, "service scale -d db=2")?;
    let on_manager = || run(manager, "ps --filter name=db. --format {{.Image}}");
    wait::until("a second task of the old image", || holds(on_manager()?.matches("/web:1").count() == 2))?;
    ensure!(!run(manager, "service inspect --format {{.Endpoint.Ports}} db")?.contains("8080"));
    set_mode("")?;
    becomes("update completed", status)?;
    ensure!(on_manager()?.matches("/web:2").count() == 2, "{}", on_manager()?);
    ensure!(run(manager, "service inspect --format {{.Endpoint.Ports}} db")?.contains("8080"));
    Ok(())
}

fn release_changes_nothing_without_its_images(lab: &Lab, registry: &str) -> Result<()> {
    let manager = lab.node(1);
    let set_mode = |mode: &str| fs::write(manager.scratch().join("mode"), mode);
    let file = manager.scratch().join("shop.yaml");
    let deploy = |version: u32, name: &str, tag: &str| {
        let on_worker =
            json!({"placement": {"constraints": ["node.role==worker"]}, "update_config": {"monitor": "1s"}});
        let db =
            json!({"image": format!("{registry}/web:1"), "environment": {"VERSION": version}, "deploy": on_worker});
        let app = json!({"image": format!("{registry}/web:{tag}"), "depends_on": ["db"], "deploy": on_worker});
        fs::write(&file, json!({"services": {"db": db, name: app}}).to_string())?;
        run(&own(manager), &format!("deploy --prune --yes -p shop -f {}", file.display()))
    };
    let tasks = || run(manager, "stack ps -q shop");
    let image = format!("{registry}/web:3");
    build(manager, &image, "fourth")?;
    run(manager, &format!("push {image}"))?;
    run(manager, &format!("rmi {image}"))?;

    deploy(1, "app", "1")?;
    let first = tasks()?;
    set_mode("blocked")?;
    for name in ["app", "renamed"] {
        let error = format!("{:#}", deploy(2, name, "3").unwrap_err());
        ensure!(error.contains("layers are blocked") && error.contains("The stack runs release 1"), "{error}");
        ensure!(tasks()? == first, "{name}: {}", run(manager, "stack ps shop")?);
    }
    refused(&own(manager), &format!("stack deploy --prune -c {} shop", file.display()), "Stack shop is unchanged")?;
    ensure!(tasks()? == first, "{}", run(manager, "stack ps shop")?);
    set_mode("stalled")?;
    std::thread::scope(|scope| {
        let client = scope.spawn(|| deploy(2, "app", "3"));
        becomes("in progress", || run(&own(manager), "stack history shop"))?;
        manager.kill_daemon()?;
        manager.start_daemon()?;
        set_mode("blocked")?;
        ensure!(client.join().unwrap().is_err());
        Ok(())
    })?;
    wait::until("the end of the release", || {
        holds(!run(&own(manager), "stack history shop")?.contains("in progress"))
    })?;
    ensure!(tasks()? == first, "after the leader's restart: {}", run(manager, "stack ps shop")?);
    set_mode("")?;
    let foreign = format!("{registry}/web:foreign");
    run(manager, &format!("import --platform linux/s390x {} {foreign}", std::env::var("SKEP_TEST_BUSYBOX_TAR")?))?;
    run(manager, &format!("push {foreign}"))?;
    let error = format!("{:#}", deploy(2, "renamed", "foreign").unwrap_err());
    ensure!(error.contains("is for a platform") && tasks()? == first, "{error}");
    set_mode("expired")?;
    // A new service takes the digest that the stack runs.
    deploy(1, "other", "1")?;
    set_mode("")?;
    deploy(2, "renamed", "3")?;
    run(manager, &format!("service update -d --image {registry}/web:2 shop_renamed"))?;
    deploy(2, "renamed", "3")?;
    ensure!(run(manager, "stack services shop")?.contains("/web:3"), "the deploy has kept another tag");
    Ok(())
}
