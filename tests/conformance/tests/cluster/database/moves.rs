//! Moves of several services' volumes from one node, as in a drain.

use crate::everyday::common::{becomes, form, holds, own, run};
use crate::swarm::{running, settled};
use anyhow::Result;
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
