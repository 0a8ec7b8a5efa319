//! Standby copies of volumes, their leases, and failovers.

mod by_hand;
mod databases;
mod last_copy;
mod leases;
mod promises;
mod recorder;
pub(crate) mod recoveries;

use crate::Scenario;
use crate::everyday::common::{own, run, shell};
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use skep_conformance::{Node, Options, wait};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Covers the detection of a lost node, both leases, and a database's recovery on a busy machine.
const FAILOVER_MAX: Duration = Duration::from_secs(150);

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "standby_fails_over_through_faults",
        options: || Options::for_test(3).images(1500),
        run: |lab| databases::through_faults(lab),
        every_client: false,
    },
    Scenario {
        name: "standby_lease_outlives_daemons",
        options: || Options::for_test(3),
        run: |lab| leases::outlives_daemons(lab),
        every_client: false,
    },
    Scenario {
        name: "standby_lease_outlives_a_closed_port_and_hung_processes",
        options: || Options::for_test(3),
        run: |lab| leases::outlives_a_closed_port_and_hung_processes(lab),
        every_client: false,
    },
    Scenario {
        name: "standby_lease_is_not_renewed_by_a_restored_manager",
        options: || Options::for_test(3),
        run: |lab| leases::is_not_renewed_by_a_restored_manager(lab),
        every_client: false,
    },
    Scenario {
        name: "standby_fails_over_after_a_partition",
        options: || Options::for_test(3),
        run: |lab| databases::after_a_partition(lab),
        every_client: false,
    },
    Scenario {
        name: "standby_fails_over_by_hand",
        options: || Options::for_test(3),
        run: |lab| by_hand::failover_and_drain(lab),
        every_client: false,
    },
    Scenario {
        name: "standby_has_the_last_write_after_a_shutdown",
        options: || Options::for_test(2),
        run: |lab| by_hand::shut_down(lab),
        every_client: false,
    },
    Scenario {
        name: "standby_has_a_restore_when_it_ends",
        options: || Options::for_test(2),
        run: |lab| by_hand::restored(lab),
        every_client: false,
    },
    Scenario {
        name: "standby_outlives_abandoned_volumes",
        options: || Options::for_test(2),
        run: |lab| by_hand::abandoned(lab),
        every_client: false,
    },
    Scenario {
        name: "standby_leaves_the_disk_to_the_application",
        options: || Options::for_test(2),
        run: |lab| by_hand::full_disk(lab),
        every_client: false,
    },
    Scenario {
        name: "standby_through_the_leader_and_beside_mistakes",
        options: || Options::for_test(2),
        run: |lab| by_hand::relayed(lab),
        every_client: false,
    },
    Scenario {
        name: "standby_outlives_a_restore_of_the_swarm",
        options: || Options::for_test(2),
        run: |lab| last_copy::swarm_restore(lab),
        every_client: false,
    },
    Scenario {
        name: "standby_takes_over_during_its_drain",
        options: || Options::for_test(4),
        run: |lab| last_copy::drain(lab),
        every_client: false,
    },
    Scenario {
        name: "standby_outlives_its_swarm",
        options: || Options::for_test(3),
        run: |lab| last_copy::without_its_swarm(lab),
        every_client: false,
    },
    Scenario {
        name: "standby_outlives_a_restored_disk",
        options: || Options::for_test(2),
        run: |lab| last_copy::restored_disk(lab),
        every_client: false,
    },
    Scenario {
        name: "standby_fails_over_after_its_reboot",
        options: || Options::for_test(3),
        run: |lab| promises::interrupted(lab),
        every_client: false,
    },
    Scenario {
        name: "standby_fails_over_after_its_primary_flaps",
        options: || Options::for_test(3),
        run: |lab| promises::flapping(lab),
        every_client: false,
    },
    Scenario {
        name: "standby_keeps_its_manager_beside_a_test_restore",
        options: || Options::for_test(4),
        run: |lab| recoveries::test_restore_with_a_worker(lab),
        every_client: false,
    },
    Scenario {
        name: "standby_is_not_promoted_by_a_former_manager",
        options: || Options::for_test(4),
        run: |lab| recoveries::former_manager(lab),
        every_client: false,
    },
    Scenario {
        name: "standby_that_took_over_is_newer_than_a_backup",
        options: || Options::for_test(3),
        run: |lab| recoveries::backup_before_failover(lab),
        every_client: false,
    },
    Scenario {
        name: "standby_follows_a_move_that_a_survivor_missed",
        options: || Options::for_test(3),
        run: |lab| recoveries::missed_move(lab),
        every_client: false,
    },
    Scenario {
        name: "standby_shows_its_own_time_after_a_snapshot",
        options: || Options::for_test(2),
        run: |lab| recoveries::time_after_snapshot(lab),
        every_client: false,
    },
    Scenario {
        name: "standby_waits_until_its_node_can_run_the_task",
        options: || Options::for_test(3),
        run: |lab| promises::missing_bind_source(lab),
        every_client: false,
    },
];

/// Returns the swarm's only standby.
fn standby(manager: &Node) -> Result<Value> {
    let all = manager.get("/skep/standbys")?;
    ensure!(all.as_array().is_some_and(|all| all.len() == 1), "{all:#}");
    Ok(all[0].clone())
}

/// Waits until the standby shows an instant after this call, and returns it.
fn updated_standby(manager: &Node) -> Result<Value> {
    let asked = SystemTime::now();
    wait::within(FAILOVER_MAX, "an update of the standby", || {
        let standby = standby(manager)?;
        let taken_at = standby["Snapshot"]["TakenAt"].as_str().with_context(|| format!("{standby:#}"))?;
        ensure!(parse_time(manager, taken_at)? > asked, "{standby:#}");
        Ok(standby)
    })
}

/// Waits until a failover can happen by itself, and returns the standby.
fn armed_standby(manager: &Node) -> Result<Value> {
    wait::within(FAILOVER_MAX, "a lease", || {
        let standby = updated_standby(manager)?;
        ensure!(standby["HasLease"] == true && standby["Problems"] == serde_json::json!([]), "{standby:#}");
        Ok(standby)
    })
}

fn parse_time(node: &Node, rfc3339: &str) -> Result<SystemTime> {
    Ok(UNIX_EPOCH + Duration::from_nanos(shell(node, &format!("date -d {rfc3339} +%s%N"))?.parse()?))
}

/// Lists the copies of all volumes as `NAME NODE COPY`.
fn copies(manager: &Node) -> Result<String> {
    own(manager).ok(&["volume", "ls", "--swarm", "--format", "{{.Name}} {{.Node}} {{.Copy}}"])
}

fn why(manager: &Node, service: &str) -> Result<String> {
    run(&own(manager), &format!("service why {service}"))
}
