//! Tests stock clients against a running daemon. Each trial has its own host and runs once per client: Debian's docker,
//! a newer docker, and skep. A normal run alternates between the clients.

#![allow(clippy::unwrap_used, reason = "a test's unwrap is its assertion")]

mod archives;
mod bad_input;
mod builds;
mod buildx;
mod compose;
mod confinement;
mod copies;
mod corners;
mod course;
mod crash;
mod docker_29;
mod doctor;
mod engine;
mod escapes;
mod formats;
mod images;
mod installed;
mod kills;
mod limits;
mod locked;
mod logs;
mod many;
mod mistakes;
mod network;
mod orchestration;
mod other;
mod platforms;
mod privileged;
mod programs;
mod projects;
mod pulls;
mod records;
mod remote;
mod responses;
mod specification;
mod stack;
mod surroundings;
mod swarm;
mod takeover;
mod tasks;
mod tools;
mod typed;
mod users;
mod verbs;
mod volumes;
mod world;

use anyhow::Result;
use libtest_mimic::Trial;
use skep_conformance::{Client, Host, trials};

/// A scenario: a name and what to do on a fresh host.
pub(crate) type Scenario = (&'static str, fn(&mut Host) -> Result<()>);

/// Scenarios that run with `cargo xtask test --all` or when they are named.
const LONG: &[&str] = &[
    "a_damaged_file_of_the_swarm_costs_nothing_else",
    "a_netd_that_hangs_is_replaced",
    "a_pull_killed_with_its_daemon_goes_on",
    "a_stack_goes_back_to_docker",
    "changed_projects_are_replaced_where_they_changed",
    "compose_v1",
    "course_4_flask_and_users",
    "course_7_compose",
    "course_7_health",
    "kills_at_random_moments_leave_no_half_state",
    "many_containers_leave_nothing",
    "mistakes_of_the_port_leave_the_site_up",
    "nginx_and_redis_under_load",
    "postgresql_keeps_its_word",
    "sdk_for_node",
    "tools_real_traefik",
    "twenty_projects_are_replaced_where_they_changed",
];

fn main() {
    let mut trials = Vec::new();
    let every_client = [
        engine::SCENARIOS,
        images::SCENARIOS,
        network::SCENARIOS,
        swarm::SCENARIOS,
        orchestration::SCENARIOS,
        tasks::SCENARIOS,
        stack::SCENARIOS,
        verbs::SCENARIOS,
        bad_input::SCENARIOS,
        builds::SCENARIOS,
        locked::SCENARIOS,
        course::SCENARIOS,
        course::BUILDS,
        corners::SCENARIOS,
        volumes::SCENARIOS,
        copies::SCENARIOS,
        archives::SCENARIOS,
        records::SCENARIOS,
    ]
    .concat();
    let clients = [Client::skep(), Client::debian_docker(), Client::newer_docker()];
    for (index, (name, run)) in every_client.into_iter().enumerate() {
        for (turn, client) in clients.iter().enumerate() {
            trials.push(trial(client, name, run, index % clients.len() != turn || LONG.contains(&name)));
        }
    }
    for (name, run) in [
        crash::SCENARIOS,
        volumes::CRASHES,
        other::SCENARIOS,
        builds::BUILDKIT,
        escapes::SCENARIOS,
        pulls::SCENARIOS,
        kills::SCENARIOS,
        many::SCENARIOS,
        programs::SCENARIOS,
        projects::SCENARIOS,
        confinement::SCENARIOS,
        privileged::SCENARIOS,
        records::ONCE,
        formats::SCENARIOS,
        surroundings::SCENARIOS,
        remote::SCENARIOS,
        logs::SCENARIOS,
        users::SCENARIOS,
        installed::SCENARIOS,
        world::SCENARIOS,
        limits::SCENARIOS,
    ]
    .concat()
    {
        trials.push(trial(&Client::debian_docker(), name, run, LONG.contains(&name)));
    }
    for (name, run) in buildx::SCENARIOS.iter().chain(platforms::SCENARIOS).chain(network::NEWER) {
        trials.push(trial(&Client::newer_docker(), name, *run, false));
    }
    let own = [
        compose::SCENARIOS,
        compose::changes::SCENARIOS,
        compose::running::SCENARIOS,
        doctor::OWN,
        stack::OWN,
        locked::SKEP_SCENARIOS,
        orchestration::OWN,
        takeover::OWN,
        responses::OWN,
        mistakes::OWN,
        builds::OWN,
        buildx::OWN,
        platforms::OWN,
        archives::OWN,
        typed::OWN,
        tools::OWN,
    ];
    for (name, run) in own.concat() {
        trials.push(trial(&Client::skep(), name, run, LONG.contains(&name)));
    }
    trials.push(docker_29::trial());
    trials::run(trials)
}

fn trial(client: &Client, name: &str, run: fn(&mut Host) -> Result<()>, long: bool) -> Trial {
    let client = client.clone();
    let name = format!("{}::{name}", client.label);
    trials::trial(name, long, move || {
        let mut host = Host::start(&client).map_err(|error| format!("{error:#}"))?;
        trials::completion(run(&mut host), || format!("the daemon's log:\n{}", host.log()))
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
