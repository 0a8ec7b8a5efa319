//! An automatic failover happens when it is promised, and is promised only when it can happen.

use super::by_hand::{SERVICE, in_task, runs_on};
use super::{FAILOVER_MAX, armed_standby, standby, updated_standby, why};
use crate::everyday::common::{becomes, create, form, holds, own, run, shell};
use anyhow::{Result, ensure};
use skep_conformance::{Lab, Node, wait};

const AUTOMATIC: &str = "--failover auto --constraint node.role==worker";

fn require_row_on_h3(manager: &Node) -> Result<()> {
    wait::within(FAILOVER_MAX, "the row", || holds(in_task(manager, "cat /data/table")? == "row"))?;
    runs_on(manager, "h3")
}

/// The standby's node reboots during the failover.
pub(super) fn interrupted(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    let witness = lab.node(3);
    run(lab.node(2), "volume create data")?;
    create(&own(manager), "db", &format!("{SERVICE} {AUTOMATIC} busybox sleep 100000"))?;
    runs_on(manager, "h2")?;
    in_task(manager, "echo row >/data/table")?;
    armed_standby(manager)?;

    lab.node(2).power_off()?;
    wait::within(FAILOVER_MAX, "the failover to begin", || holds(standby(manager)?["IsFailingOver"] == true))?;
    witness.power_off()?;
    becomes("the failover is retried", || why(manager, "db"))?;
    witness.power_on()?;
    witness.start_daemon()?;
    require_row_on_h3(manager)
}

/// The primary node returns during the failover, and is lost again at once.
pub(super) fn flapping(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    let witness = lab.node(3);
    let is_failing_over = || anyhow::Ok(standby(manager)?["IsFailingOver"] == true);
    run(lab.node(2), "volume create data")?;
    create(&own(manager), "db", &format!("{SERVICE} {AUTOMATIC} busybox sleep 100000"))?;
    runs_on(manager, "h2")?;
    in_task(manager, "echo row >/data/table")?;
    armed_standby(manager)?;

    lab.cut(&[2])?;
    wait::within(FAILOVER_MAX, "the failover to begin", || holds(is_failing_over()?))?;
    // Without the witness, neither can the failover complete, nor a new lease be set up.
    witness.stop_daemon()?;
    lab.mend(&[2])?;
    wait::within(FAILOVER_MAX, "the failover to be cancelled", || holds(!is_failing_over()?))?;
    lab.cut(&[2])?;
    witness.start_daemon()?;
    require_row_on_h3(manager)
}

pub(super) fn missing_bind_source(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    let make_source = "mkdir /var/lib/settings";
    run(lab.node(2), "volume create data")?;
    shell(lab.node(2), make_source)?;
    let bind = "--mount type=bind,src=/var/lib/settings,dst=/settings,readonly";
    create(&own(manager), "db", &format!("{SERVICE} {AUTOMATIC} {bind} busybox sleep 100000"))?;
    runs_on(manager, "h2")?;
    in_task(manager, "echo row >/data/table")?;
    updated_standby(manager)?;
    let seen = becomes("failover is manual, because node h3 would reject the task", || why(manager, "db"))?;
    ensure!(seen.contains("bind source path does not exist: /var/lib/settings"), "{seen}");

    lab.node(2).power_off()?;
    becomes("no automatic failover: node h3 would reject the task", || why(manager, "db"))?;
    shell(lab.node(3), make_source)?;
    require_row_on_h3(manager)
}
