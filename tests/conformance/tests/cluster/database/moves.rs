//! Moves of volumes beside other moves, and beside a user's cleanup.

use crate::everyday::common::{becomes, form, holds, own, run};
use crate::swarm::{running, settled};
use anyhow::{Result, ensure};
use skep_conformance::{Lab, wait};

pub(super) fn beside_a_slow_one(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    let skep = own(manager);
    // As process 1, sleep ignores SIGTERM.
    for (name, grace) in [("slow", "1h"), ("quick", "100ms")] {
        run(manager, &format!("volume create {name}"))?;
        becomes(name, || run(&skep, "volume ls --swarm"))?;
        let flags = format!("--stop-grace-period {grace} --mount src={name},dst=/data");
        run(&skep, &format!("service create -d --name {name} {flags} busybox sleep 1d"))?;
        settled(manager, name, 1)?;
    }
    run(&skep, "exec quick.1 touch /data/row")?;
    run(&skep, "volume move --detach slow h2")?;
    becomes("Shutdown", || run(&skep, "service ps slow"))?;

    run(&skep, "volume move --detach quick h2")?;
    wait::until("the second move", || holds(running(manager, "quick")?.iter().any(|task| task.node == "h2")))?;
    becomes("row", || run(&skep, "exec quick.1 ls /data")).map(drop)
}

pub(super) fn beside_removals(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    let (skep, worker) = (own(manager), &own(lab.node(2)));
    run(manager, "volume create data")?;
    becomes("data", || run(&skep, "volume ls --swarm"))?;
    run(&skep, "service create -d --no-resolve-image --name db --init --mount src=data,dst=/data busybox sleep 1d")?;
    settled(manager, "db", 1)?;
    run(&skep, "exec db.1 touch /data/row")?;

    run(&skep, "volume move --detach data h2")?;
    wait::until("the move", || {
        ensure!(run(worker, "volume rm data").is_err(), "the new copy is removed");
        run(worker, "volume prune --all --force")?;
        holds(running(manager, "db")?.iter().any(|task| task.node == "h2"))
    })?;
    becomes("row", || run(&skep, "exec db.1 ls /data"))?;

    // The next task waits for the paused node, so no container keeps the volume.
    run(&skep, "node update --availability pause h2")?;
    for replicas in [0, 1] {
        run(&skep, &format!("service scale --detach db={replicas}"))?;
        wait::until("no container", || holds(run(worker, "ps --all --quiet")?.trim().is_empty()))?;
    }
    becomes("paused", || run(&skep, "service ps --no-trunc db"))?;
    let refusal = run(worker, "volume rm --force data").err().map(|error| format!("{error:#}")).unwrap_or_default();
    ensure!(refusal.contains("service db needs it"), "the removal is not refused: {refusal}");
    ensure!(!run(worker, "volume prune --all --force")?.contains("data"), "the prune removes the volume");
    run(&skep, "service rm db")?;
    run(worker, "volume rm data").map(drop)
}
