//! Tests of managers that take another's address or have lost their identity.

use crate::Scenario;
use crate::swarm::{all_ready, create, formed, leader, nodes, settled};
use crate::writer::same_state;
use anyhow::{Context, Result, ensure};
use skep_conformance::{Lab, Options, wait};
use std::path::PathBuf;
use std::time::Duration;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "another_managers_address_is_no_second_vote",
        options: || Options::for_test(3),
        run: another_managers_address_is_no_second_vote,
        every_client: false,
    },
    Scenario {
        name: "a_manager_that_lost_its_log_rejoins",
        options: || Options::for_test(3),
        run: a_manager_that_lost_its_log_rejoins,
        every_client: false,
    },
];

/// Elections take a fraction of a second, so a manager able to win one would have done so several times over.
const ELECTED_WITHIN: Duration = Duration::from_secs(5);

fn another_managers_address_is_no_second_vote(lab: &mut Lab) -> Result<()> {
    formed(lab, 3)?;
    let lone = lab.node(2);
    let gone = lab.node(3);
    for number in [1, 3] {
        lab.node(number).stop_daemon()?;
    }
    gone.power_off()?;
    lone.inside_ok(&["ip", "addr", "add", &format!("{}/24", gone.address()), "dev", "eth0"])?;
    wait::until("the manager to notice whom it reaches", || {
        let log = std::fs::read_to_string(lone.log_path())?;
        ensure!(log.contains("the manager at its address is h2"), "{}", lone.log());
        Ok(())
    })?;
    let has_leader = || Ok::<_, anyhow::Error>(nodes(lone)?.iter().any(|row| row.ends_with(" Leader")));
    wait::until("the majority to be lost", || {
        ensure!(!has_leader()?, "the one that led has made it the leader when it ended");
        Ok(())
    })?;
    let leads = wait::within(ELECTED_WITHIN, "a leader", || {
        ensure!(has_leader()?);
        Ok(())
    });
    ensure!(leads.is_err(), "a manager is a majority by itself");
    let refusal = lone.refused(&["service", "create", "--detach", "busybox"])?;
    ensure!(refusal.contains("The swarm does not have a leader"), "{refusal}");

    lone.inside_ok(&["ip", "addr", "del", &format!("{}/24", gone.address()), "dev", "eth0"])?;
    gone.power_on()?;
    for number in [1, 3] {
        lab.node(number).start_daemon()?;
    }
    all_ready(lab, 3)?;
    same_state(lab, &[1, 2, 3])
}

fn a_manager_that_lost_its_log_rejoins(lab: &mut Lab) -> Result<()> {
    formed(lab, 3)?;
    create(lab.node(1), "web", &["--replicas", "3", "busybox", "sleep", "100000"])?;
    settled(lab.node(1), "web", 3)?;
    let leading = leader(lab, lab.node(1))?;
    let forgetful = lab.nodes().iter().find(|node| node.number() != leading.number()).context("another manager")?;
    forgetful.stop_daemon()?;
    let log = PathBuf::from(forgetful.inside_ok(&["find", "/var/lib", "-path", "*/swarm/raft/log", "-prune"])?);
    forgetful.inside_ok(&["rm", "-r", &log.to_string_lossy()])?;
    forgetful.start_daemon()?;
    all_ready(lab, 3)?;
    let told = std::fs::read_to_string(forgetful.log_path())?;
    ensure!(told.contains("it neither votes nor leads"), "{}", forgetful.log());
    same_state(lab, &[1, 2, 3])?;
    settled(forgetful, "web", 3).map(drop)
}
