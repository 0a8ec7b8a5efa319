//! Multi-node tests. Each trial has its own lab, and the slowest start first.

#![allow(clippy::unwrap_used, reason = "a test's unwrap is its assertion")]

mod access;
mod addresses;
mod alerts;
mod attachable;
mod autoscaling;
mod balancing;
mod churn;
mod clocks;
mod console;
mod course;
mod database;
mod dead_nodes;
mod deploy;
mod distant;
mod dual_stack;
mod everyday;
mod failover;
mod firewalls;
mod host_network;
mod identity;
mod lab;
mod link;
mod load;
mod manual;
mod members;
mod monitoring;
mod name_servers;
mod nemesis;
mod network;
mod network_faults;
mod network_input;
mod network_scale;
mod network_store;
mod network_traces;
mod network_truth;
mod node_add;
mod occupied_host;
mod power;
mod quiet;
mod reach;
mod readme;
mod recording;
mod registries;
mod responses;
mod roles;
mod security;
mod shutdown;
mod small_node;
mod snapshots;
mod standbys;
mod storm;
mod swarm;
mod upgrade;
mod versions;
mod writer;

use anyhow::Result;
use libtest_mimic::Trial;
use skep_conformance::{Client, Lab, Options, trials};

/// Scenarios that run with `cargo xtask test --all` or when they are named.
const LONG: &[&str] = &[
    "a_cut_link_and_dead_managers_hurt_nobody_else",
    "a_follower_that_stops_reading_holds_up_nothing",
    "a_hostile_container_hurts_nobody_else",
    "a_lone_task_moves_and_fails_no_request",
    "an_unreachable_manager_is_logged_once",
    "a_storm_leaves_no_difference",
    "a_worker_behind_a_slow_line_gets_what_it_needs",
    "access_keeps_the_keys_and_releases_of_0_4",
    "access_through_ssh",
    "access_with_a_client_of_0_4",
    "alerts_of_every_cause_arrive_once",
    "alerts_of_silent_causes_wait_for_a_mute",
    "another_managers_address_is_no_second_vote",
    "autoscaling_follows_the_load",
    "autoscaling_wakes_early_and_lets_requests_finish",
    "autoscaling_holds_requests_for_a_slow_start",
    "deploy_has_a_history_of_usage",
    "deploy_is_judged_by_requests_on_three_managers",
    "console_explains_last_night",
    "console_in_chromium",
    "deploy_has_a_history_of_events",
    "course_8_networks",
    "course_8_services_stacks_secrets",
    "databases_under_random_operations",
    "dead_node_beside_0_3",
    "dead_node_is_not_one_without_daemons",
    "dead_node_is_tried_if_no_other_backend_is_left",
    "dead_node_marked_down_keeps_its_lease",
    "dead_node_marked_down_keeps_its_only_https_task",
    "dead_node_netd_is_reported_and_replaced_when_frozen",
    "dead_node_report_names_nat",
    "dead_node_report_names_the_mtu_of_a_node",
    "dead_node_report_names_the_mtu_of_a_path",
    "link_falls_back_and_names_its_port",
    "link_finds_the_mtu",
    "link_is_switched_on_after_0_4",
    "link_keys_and_processes",
    "link_key_is_covered_by_autolock",
    "link_over_ipv6",
    "link_over_narrow_ipv6",
    "link_workers_reach_a_manager_behind_nat",
    "link_workers_without_ipv4_follow_the_leader",
    "everyday_records_follow_the_nodes",
    "link_prefers_a_private_network",
    "node_add_takes_servers_behind_nat",
    "deploy_is_unchanged_for_a_client_of_0_4",
    "fork_by_an_identity",
    "fork_fails_as_production_would",
    "fork_outlives_kills_or_leaves_nothing",
    "fork_rehearses_and_drills_postgresql",
    "deploy_keeps_ten_releases",
    "deploy_paths_keep_the_rows_of_postgresql",
    "deploy_protects_data",
    "deploy_of_changed_variables_and_their_rollback",
    "deploy_neither_repeats_nor_stops_a_withdrawn_migration",
    "deploy_notices_side_effects",
    "deploy_outlives_its_leader_at_each_step",
    "deploy_of_an_app_with_postgresql_fails_no_request",
    "dual_stack",
    "either_of_two_managers_may_move",
    "everyday_backups_beside_0_3",
    "everyday_backups_in_a_bucket",
    "everyday_certificates_from_0_3",
    "everyday_certificates_paced",
    "everyday_certificates_removed",
    "everyday_certificates_slow",
    "everyday_certificates_within_limits",
    "everyday_images_of_a_limited_registry",
    "everyday_destination_beside_0_4",
    "everyday_destination_is_full",
    "everyday_destination_is_recognised",
    "everyday_https_through_faults",
    "everyday_images_of_a_restarting_leader",
    "everyday_images_through_faults",
    "everyday_proxy_long_connections",
    "everyday_proxy_routine_steps",
    "everyday_repository_events_during_a_download",
    "everyday_repository_on_an_earlier_node",
    "everyday_repository_rebuilds_a_swarm",
    "everyday_routes_in_a_browser",
    "everyday_routes_shared_fairly",
    "everyday_upkeep_through_faults",
    "everyday_volumes_through_faults",
    "hundreds_of_replicas_are_updated_and_removed",
    "hundreds_of_replicas_while_daemons_die",
    "large_contents_do_not_cost_the_leader",
    "managers_100_ms_apart_keep_and_replace_their_leader",
    "managers_250_ms_apart_keep_and_replace_their_leader",
    "monitoring_by_prometheus",
    "nemesis",
    "node_add_names_each_obstacle_and_continues",
    "node_upgrade_stops_at_a_node_that_does_not_return",
    "occupied_host_names_what_closes_a_port",
    "power_cuts_lose_no_container_and_no_image",
    "power_cuts_of_any_manager_lose_no_write",
    "power_cuts_of_the_only_manager_lose_no_write",
    "rolling_updates_fail_no_request",
    "sixty_replicas_come_and_go",
    "small_node_is_avoided_while_full",
    "small_node_looks_after_itself",
    "small_node_without_inodes",
    "snapshot_of_a_worker_is_refused_while_the_original_runs",
    "snapshot_of_the_only_manager_leads_its_workers_again",
    "snapshot_of_the_only_manager_stops_its_original",
    "standby_fails_over_after_its_primary_flaps",
    "standby_fails_over_after_its_reboot",
    "standby_fails_over_through_faults",
    "standby_follows_a_move_that_a_survivor_missed",
    "standby_has_a_restore_when_it_ends",
    "standby_is_not_promoted_by_a_former_manager",
    "standby_keeps_its_manager_beside_a_test_restore",
    "standby_lease_is_not_renewed_by_a_restored_manager",
    "standby_lease_outlives_a_closed_port_and_hung_processes",
    "standby_lease_outlives_daemons",
    "standby_leaves_the_disk_to_the_application",
    "standby_outlives_a_restore_of_the_swarm",
    "standby_outlives_a_restored_disk",
    "standby_shows_its_own_time_after_a_snapshot",
    "standby_takes_over_during_its_drain",
    "standby_that_took_over_is_newer_than_a_backup",
    "standby_through_the_leader_and_beside_mistakes",
    "standby_waits_until_its_node_can_run_the_task",
    "starved_manager_keeps_its_tasks",
    "starved_worker_keeps_its_tasks",
    "the_manual_goes_on_from_its_tutorial",
    "the_manual_has_a_tutorial",
    "the_manual_is_typed",
    "the_recording_is_real",
    "twenty_services_of_ten_tasks",
    "upgraded_from_0_1_leader_first",
    "upgraded_from_0_1_leader_last",
    "upgraded_from_0_3_leader_first",
    "upgraded_from_0_3_leader_last",
    "upgraded_from_0_3_with_volumes",
    "upgraded_from_0_4_leader_first",
    "upgraded_from_0_4_leader_last",
    "volumes_move_beside_a_slow_move",
];

/// A scenario: a name, the machines it wants, and what to do on them.
pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    pub(crate) options: fn() -> Options,
    pub(crate) run: fn(&mut Lab) -> Result<()>,
    /// Whether to also run with the skep CLI. A normal run alternates between it and the stock client.
    pub(crate) every_client: bool,
}

fn main() {
    let mut trials = Vec::new();
    let mut own_turn = false;
    for scenario in [
        course::SCENARIOS,
        manual::SCENARIOS,
        recording::SCENARIOS,
        node_add::SCENARIOS,
        network_scale::SCENARIOS,
        storm::SCENARIOS,
        nemesis::SCENARIOS,
        versions::SCENARIOS,
        upgrade::SCENARIOS,
        standbys::SCENARIOS,
        small_node::SCENARIOS,
        snapshots::SCENARIOS,
        alerts::SCENARIOS,
        access::SCENARIOS,
        autoscaling::SCENARIOS,
        database::SCENARIOS,
        deploy::SCENARIOS,
        deploy::forks::SCENARIOS,
        deploy::paths::SCENARIOS,
        everyday::SCENARIOS,
        dead_nodes::SCENARIOS,
        link::SCENARIOS,
        monitoring::SCENARIOS,
        console::SCENARIOS,
        failover::SCENARIOS,
        identity::SCENARIOS,
        churn::SCENARIOS,
        quiet::SCENARIOS,
        power::SCENARIOS,
        addresses::SCENARIOS,
        clocks::SCENARIOS,
        readme::SCENARIOS,
        roles::SCENARIOS,
        members::SCENARIOS,
        responses::SCENARIOS,
        reach::SCENARIOS,
        registries::SCENARIOS,
        lab::SCENARIOS,
        network::SCENARIOS,
        attachable::SCENARIOS,
        dual_stack::SCENARIOS,
        network_faults::SCENARIOS,
        network_input::SCENARIOS,
        distant::SCENARIOS,
        firewalls::SCENARIOS,
        occupied_host::SCENARIOS,
        name_servers::SCENARIOS,
        host_network::SCENARIOS,
        security::SCENARIOS,
        shutdown::SCENARIOS,
    ]
    .into_iter()
    .flatten()
    {
        let long = LONG.contains(&scenario.name);
        if scenario.every_client {
            own_turn = !own_turn;
            trials.push(trial(&Client::skep(), scenario, long || !own_turn));
        }
        let is_stock_turn = !scenario.every_client || !own_turn;
        trials.push(trial(&Client::debian_docker(), scenario, long || !is_stock_turn));
    }
    trials::run(trials)
}

fn trial(client: &Client, scenario: &'static Scenario, long: bool) -> Trial {
    let client = client.clone();
    let name = format!("{}::{}", client.label, scenario.name);
    trials::trial(name, long, move || {
        let mut lab = Lab::up(&(scenario.options)().client(&client)).map_err(|error| format!("{error:#}"))?;
        trials::completion((scenario.run)(&mut lab), || format!("the daemons' logs:\n{}", lab.logs()))
    })
}

/// Returns how often a scenario repeats its fault: `SKEP_TEST_ROUNDS` if set, as in nightly runs, otherwise `normal`.
pub(crate) fn rounds(normal: usize) -> usize {
    std::env::var("SKEP_TEST_ROUNDS").ok().and_then(|text| text.parse().ok()).unwrap_or(normal)
}

/// Prints a measurement to the test output.
#[expect(clippy::print_stderr, reason = "figures are part of what a run says")]
pub(crate) fn say(text: &str) {
    eprintln!("    {text}");
}
