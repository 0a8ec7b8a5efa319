//! The simulation of the lease protocol as a test.

use skep_sim::leases::{LeaseBug, run, run_with_lost_primary, run_with_one_grantor};

const SEEDS: u64 = 1000;

#[test]
fn the_old_task_never_writes_after_a_failover() {
    let failovers = (1..=SEEDS).filter(|seed| run(*seed, None).unwrap()).count();
    assert!(failovers as u64 > SEEDS / 2, "only {failovers} seeds reach a failover");
}

#[test]
fn an_interrupted_failover_completes_once_the_faults_end() {
    let failovers = (1..=SEEDS).filter(|seed| run_with_lost_primary(*seed, None).unwrap()).count();
    assert!(failovers as u64 > SEEDS / 2, "only {failovers} seeds reach a failover");
    assert!((1..=SEEDS).any(|seed| run_with_lost_primary(seed, Some(LeaseBug::CancelEndsLease)).is_err()));
}

#[test]
fn one_grantor_keeps_the_task_running() {
    (1..=20).try_for_each(|seed| run_with_one_grantor(seed, None)).unwrap();
    assert!(run_with_one_grantor(1, Some(LeaseBug::OnlyLeadersRenew)).unwrap_err().contains("frozen"));
}

#[test]
fn planted_bugs_in_the_lease_protocol_are_found() {
    let is_missed = |bug: &LeaseBug| (1..=SEEDS).all(|seed| run(seed, Some(*bug)).is_ok());
    assert_eq!(LeaseBug::ALL.into_iter().filter(is_missed).collect::<Vec<_>>(), []);
}
