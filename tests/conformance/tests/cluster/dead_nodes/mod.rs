//! Tests that each node keeps traffic away from peers that it cannot reach, and reports them.
//!
//! The first machine is the only manager. Where it vanishes, no leader can repair the traffic.

pub(crate) mod backends;
pub(crate) mod connections;
mod frozen;
mod reports;
mod stranded;

use crate::Scenario;
use crate::swarm::{all_ready, on_all};
use anyhow::Result;
use skep_conformance::{Lab, Options, wait};
use skep_lab::web_service::{WEB, create_overlay_and_clients};
use std::time::{Duration, Instant};

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario("dead_node_leaves_mesh_and_vip_and_resets_connections", |lab| connections::outage_and_loss(lab)),
    scenario("dead_node_and_ended_task_leave_dns_and_https", |lab| backends::vanished_node_and_ended_task(lab)),
    scenario("dead_node_is_not_one_without_daemons", |lab| backends::stopped_daemons(lab)),
    scenario("dead_node_is_tried_if_no_other_backend_is_left", |lab| backends::all_look_dead(lab)),
    scenario("dead_node_marked_down_keeps_its_only_https_task", |lab| backends::only_task_on_a_down_node(lab)),
    scenario("dead_node_marked_down_keeps_its_database", |lab| stranded::database_without_its_daemon(lab, "")),
    scenario("dead_node_marked_down_keeps_its_lease", |lab| {
        stranded::database_without_its_daemon(lab, "--standby 1 --failover auto")
    }),
    Scenario {
        options: || Options::for_test(1),
        ..scenario("starved_manager_keeps_its_tasks", |lab| stranded::starved_node(lab))
    },
    Scenario {
        options: || Options::for_test(2),
        ..scenario("starved_worker_keeps_its_tasks", |lab| stranded::starved_node(lab))
    },
    scenario("dead_node_beside_0_3", |lab| backends::beside_version_0_3(lab)),
    scenario("dead_node_ipv6_clients_reach_ipv4_only_tasks", |lab| backends::ipv4_only_tasks(lab)),
    scenario("dead_node_is_not_reported_by_a_thawed_leader", |lab| frozen::leader_outlives_its_deadlines(lab, 3)),
    scenario("dead_node_is_not_reported_by_a_thawed_only_manager", |lab| frozen::leader_outlives_its_deadlines(lab, 1)),
    scenario("dead_node_netd_is_reported_and_replaced_when_frozen", |lab| frozen::netd_is_replaced(lab)),
    scenario("dead_node_that_left_is_down_at_once", |lab| backends::node_leaves(lab)),
    scenario("dead_node_report_names_a_closed_port", |lab| reports::closed_port(lab)),
    scenario("dead_node_report_names_nat", |lab| reports::masquerading_router(lab)),
    scenario("dead_node_report_names_the_mtu_of_a_path", |lab| reports::large_packets_dropped(lab)),
    scenario("dead_node_report_names_the_mtu_of_a_node", |lab| reports::small_mtu(lab)),
];

const ALL: &[usize] = &[1, 2, 3];
const WORKERS: &[usize] = &[2, 3];
/// How long a test watches that a peer stays in use. A silent peer would have lost its connections by then.
const OBSERVATION: Duration = Duration::from_secs(8);

const fn scenario(name: &'static str, run: fn(&mut Lab) -> Result<()>) -> Scenario {
    Scenario { name, options: three_nodes_with_metrics, run, every_client: false }
}

fn three_nodes_with_metrics() -> Options {
    let mut options = Options::for_test(ALL.len());
    options.daemon_options.extend(["--metrics-addr".into(), "127.0.0.1:9323".into()]);
    options
}

/// Forms the swarm, with the overlay and its clients. The heartbeat is so slow that the leader marks no node down.
fn form(lab: &Lab) -> Result<()> {
    lab.form_swarm(1, &["--dispatcher-heartbeat", "2m"])?;
    on_all(lab, |node| node.build_whoami().map(drop))?;
    all_ready(lab, 1)?;
    create_overlay_and_clients(lab.node(1), "")
}

/// Forms the swarm, and waits until every node reaches a task of [`WEB`] on every node.
fn form_with_web(lab: &Lab) -> Result<()> {
    form(lab)?;
    WEB.create(lab.node(1), "--mode global")?;
    WEB.wait_until_served_by(lab, ALL, ALL).map(drop)
}

/// Returns the timeout of a request that must not fail.
fn request_timeout() -> Duration {
    Duration::from_secs(15) * wait::timeout_factor()
}

/// Repeats `check` for [`OBSERVATION`]. It must succeed every time.
fn keeps_holding(mut check: impl FnMut() -> Result<()>) -> Result<()> {
    let begin = Instant::now();
    while begin.elapsed() < OBSERVATION {
        check()?;
        // This sleep sets the request rate.
        std::thread::sleep(Duration::from_millis(250));
    }
    check()
}

/// Adds a firewall with these nftables rules for the packets that a machine receives.
fn add_firewall(lab: &Lab, machine: usize, rules: &str) -> Result<()> {
    let chain = format!("chain incoming {{ type filter hook prerouting priority -500; {rules}; }}");
    lab.node(machine).inside_ok(&["nft", &format!("table inet firewall {{ {chain}; }}")]).map(drop)
}

fn remove_firewall(lab: &Lab, machine: usize) -> Result<()> {
    lab.node(machine).inside_ok(&["nft", "delete table inet firewall"]).map(drop)
}
