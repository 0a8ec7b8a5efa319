//! The limits of a container, of root on a worker, and of a user outside the socket's group.

use super::images::warnings;
use crate::everyday::common::{becomes, create, form, own, refused, run, shell};
use crate::swarm::settled;
use anyhow::{Result, ensure};
use skep_conformance::{Lab, Node};

const PASSWORD: &str = "the-database-password";

pub(super) fn is_limited(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    let worker = lab.node(2);
    let skep = own(lab.node(1));
    worker.import_busybox()?;
    manager.ok_with_input(&["secret", "create", "password", "-"], PASSWORD)?;
    let on_manager = "--constraint node.role==manager";
    create(&skep, "db", &format!("{on_manager} --secret password --mount src=db,dst=/db busybox sleep 1001"))?;
    create(&skep, "web", &format!("{on_manager} busybox sleep 1002"))?;
    settled(manager, "db", 1)?;
    settled(manager, "web", 1)?;
    ensure!(run(&skep, "exec db.1 cat /run/secrets/password")? == PASSWORD);
    run(&skep, "exec db.1 touch /db/db-file")?;

    of_a_container(manager)?;
    of_a_worker(manager, worker)?;
    of_a_local_user(manager)
}

fn of_a_container(manager: &Node) -> Result<()> {
    let inside = |script: &str| own(manager).ok(&["exec", "web.1", "sh", "-c", script]);
    let wanted = "-name password -o -name db-file -o -name '*.key' -o -name '*.sock' -o -type b";
    let found =
        inside(&format!("find / \\( -path /proc -o -path /sys \\) -prune -o \\( {wanted} -o -name sh \\) -print"))?;
    ensure!(found == "/bin/sh", "{found}");
    let processes = inside("ps")?;
    ensure!(processes.contains("sleep 1002") && !processes.contains("sleep 1001"), "{processes}");
    ensure!(inside("mkdir /m; mount -t tmpfs none /m 2>&1; true")?.contains("ermission denied"));
    Ok(())
}

fn of_a_worker(manager: &Node, worker: &Node) -> Result<()> {
    for line in ["service ls", "service create busybox", "secret ls", "node promote h2", "swarm join-token manager"] {
        refused(worker, line, "not a swarm manager")?;
    }
    refused(&own(worker), "exec db.1 true", "No such container")?;
    let backup = worker.scratch().join("db.tar.zst");
    own(worker).refused(&["volume", "backup", "db", &backup.to_string_lossy()])?;

    // Its volume draws a service only after a warning, and not against a constraint.
    run(worker, "run --rm -v bait:/d busybox touch /d/x")?;
    becomes("bait", || run(&own(manager), "volume ls --swarm"))?;
    let rest = "--stop-grace-period 100ms --mount src=bait,dst=/d busybox sleep 1000";
    let said = warnings(manager, &format!("service create -d --name drawn {rest}"))?;
    ensure!(said.contains("volume bait already exists on node h2"), "{said}");
    let said = warnings(manager, &format!("service create -d --name kept --constraint node.role==manager {rest}"))?;
    ensure!(!said.contains("node h2") && settled(manager, "kept", 1)?[0].node == "h1", "{said}");
    Ok(())
}

fn of_a_local_user(node: &Node) -> Result<()> {
    const AS_USER: &str = "setpriv --reuid 12345 --regid 12345 --clear-groups";
    let ping = "curl -s --unix-socket /run/skep/skep.sock http://skep/_ping";
    ensure!(shell(node, ping)? == "OK" && shell(node, &format!("{AS_USER} {ping} || echo $?"))? == "7");
    ensure!(shell(node, "stat -c %a /run/skep/skep.sock")?.ends_with('0'), "only a directory keeps users out");

    // Each path is tried by itself: a directory that cannot be listed may still be entered.
    let paths = shell(node, "find /var/lib/skep /run/skep -xdev -mindepth 1 \\( -type f -o -type s \\)")?;
    ensure!(paths.contains("db-file"), "{paths}");
    let check = "for path; do if [ -f \"$path\" -a -r \"$path\" -o -w \"$path\" ]; then echo \"$path\"; fi; done";
    let open = node
        .inside_ok(&[AS_USER.split(' ').collect(), vec!["sh", "-c", check, "sh"], paths.lines().collect()].concat())?;
    ensure!(open == "/run/skep/skep.pid", "{open}");
    Ok(())
}
