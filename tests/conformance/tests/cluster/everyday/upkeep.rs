//! Logins, followed tags and full disks, and the example that uses all of it.

use super::common::{becomes, build, configure, create, fill_disk, form, own, run, shell};
use super::https::get;
use crate::swarm::{leader, logged, on_all, running, settled, tasks};
use anyhow::{Result, ensure};
use serde_json::json;
use skep_conformance::{Ending, Lab, Node, wait};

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
    let _server = Ending(manager.spawn_inside(&["sh", "-c", &serve])?);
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
    let (builder, first) = (lab.node(1), leader(lab, lab.node(1))?);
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

    // The disk fills: the images of former versions go, the task's stays.
    let task = settled(others[0], "web", 1)?.remove(0);
    let (home, spare) = if task.node == workers[0].name() { workers } else { [workers[1], workers[0]] }.into();
    create(&asked, "once", &format!("--mode replicated-job --constraint node.hostname=={} busybox true", home.name()))?;
    becomes("busybox", || run(home, "images"))?;
    run(&asked, "service rm once")?;
    becomes("[]", || Ok(format!("[{}]", run(home, "ps -aq --filter name=once")?)))?;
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

pub(super) fn example(lab: &Lab) -> Result<()> {
    let (manager, skep) = (lab.node(1), own(lab.node(1)));
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/everyday");
    // No authority is within reach, so a self-signed certificate stands in.
    configure(manager, r#"{"acme-directory": "https://127.0.0.1:1/dir"}"#)?;
    form(lab, 1)?;
    skep.ok(&["build", "-t", "site", folder])?;
    skep.ok(&["stack", "deploy", "-c", &format!("{folder}/compose.yaml"), "everyday"])?;
    settled(manager, "everyday_site", 3)?;
    becomes("hello", || get(lab, lab.node(2), "app.example.com", "/", &["--insecure"]))?;
    let home = settled(manager, "everyday_notes", 1)?.remove(0).node;
    becomes("everyday_notes", || run(&skep, "volume ls --swarm"))?;
    run(&skep, "service run everyday_report")?;
    ensure!(run(&skep, "service runs --format {{.Node}} everyday_report")? == home);
    Ok(())
}
