//! Tests services and volumes created by version 0.3.

use crate::everyday::common::{becomes, create, form, own, restart_with, run, warnings};
use crate::swarm::{all_ready, running, settled};
use anyhow::{Result, ensure};
use skep_conformance::{Lab, wait};

const RELEASED: &str = "SKEP_TEST_RELEASED_0_3";
const OWN: &str = "SKEP_TEST_SKEP";

pub(super) fn from_version_0_3(lab: &Lab) -> Result<()> {
    lab.nodes().iter().try_for_each(|node| restart_with(node, RELEASED))?;
    form(lab, 3)?;
    let first = lab.node(1);
    let second = lab.node(2);
    let third = lab.node(3);
    let skep = own(first);
    second.import_busybox()?;
    for (name, flags) in [("db", "--update-order start-first"), ("idle", "")] {
        run(second, &format!("run --rm -v {name}:/v busybox touch /v/kept"))?;
        becomes(name, || run(&skep, "volume ls --swarm --quiet"))?;
        create(first, name, &format!("{flags} --mount src={name},dst=/v busybox sleep 100000"))?;
        becomes("VolumeNodes", || run(&skep, &format!("service inspect {name}")))?;
        run(third, &format!("volume create {name}"))?;
    }
    run(first, "service scale --detach idle=0")?;
    becomes("[]", || Ok(format!("{:?}", running(first, "idle")?)))?;
    let task = settled(first, "db", 1)?.remove(0).id;
    let key = first.scratch().join("backup.key").display().to_string();
    let file = first.scratch().join("swarm.backup").display().to_string();
    std::fs::write(&key, "a passphrase that is long enough")?;
    run(&skep, &format!("swarm backup --passphrase-file {key} {file}"))?;

    // Up, down and up again: version 0.3 must pass the records on.
    let table = || skep.ok(&["volume", "ls", "--swarm", "--format", "{{.Name}} {{.Node}} {{.Copy}}"]);
    for program in [OWN, RELEASED, OWN] {
        for node in lab.nodes() {
            restart_with(node, program)?;
            all_ready(lab, 3)?;
        }
        if program == OWN {
            becomes("db h2 current\ndb h3 unused\nidle h2 current\nidle h3 unused", table)?;
        }
    }
    ensure!(settled(first, "db", 1)?[0].id == task, "the upgrade has replaced the task");
    let doctor = String::from_utf8(skep.command(&["doctor"]).output()?.stdout)?;
    ensure!(doctor.contains("skep service update --volumes exclusive db"), "{doctor}");
    let warned = warnings(first, &["service", "update", "--detach", "--env-add", "A=1", "db"])?;
    ensure!(warned.contains("two tasks write to volume db at once"), "{warned}");
    let warned = warnings(first, &["service", "update", "--detach", "--volumes", "exclusive", "db"])?;
    ensure!(warned.contains("is updated stop-first"), "{warned}");

    // The backup of version 0.3 has no records, and the volumes are on a manager that the restore removes.
    lab.nodes().iter().try_for_each(|node| run(node, "swarm leave --force").map(drop))?;
    run(&skep, &format!("swarm restore --passphrase-file {key} --advertise-addr {} {file}", first.address()))?;
    let token = run(first, "swarm join-token --quiet worker")?;
    run(third, &format!("swarm join --token {token} {}:2377", first.address()))?;
    becomes("volume db is on node h2, which is not in the swarm", || run(&skep, "service why db"))?;
    run(first, "service scale --detach idle=1")?;
    run(second, &format!("swarm join --token {token} {}:2377", first.address()))?;
    for name in ["db", "idle"] {
        ensure!(wait::until("its files", || run(&skep, &format!("exec {name}.1 ls /v")))? == "kept");
    }
    Ok(())
}
