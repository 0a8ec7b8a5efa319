//! Tests of nodes whose address changes, and of clients whose address overlaps a node's networks.

use crate::Scenario;
use crate::swarm::{all_ready, create, formed, ids_beside, logged, nodes_become, on_all, settled};
use anyhow::{Result, ensure};
use skep_conformance::{Client, Lab, Node, Options, wait};
use std::collections::BTreeSet;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "nodes_that_move_are_found_at_their_new_address",
        options: || Options::for_test(3),
        run: nodes_move,
        every_client: false,
    },
    Scenario {
        name: "either_of_two_managers_may_move",
        options: || Options::for_test(2),
        run: one_of_two_managers_moves,
        every_client: false,
    },
    Scenario {
        name: "all_managers_move_at_once",
        options: || Options::for_test(3),
        run: all_managers_move,
        every_client: false,
    },
    Scenario {
        name: "a_copy_of_the_manager_calls_no_worker",
        options: || Options::for_test(2),
        run: the_manager_is_copied,
        every_client: false,
    },
    Scenario {
        name: "a_client_in_the_range_of_another_nodes_gateway_bridge_is_answered",
        options: || Options::for_test(2),
        run: client_in_gateway_range,
        every_client: false,
    },
    Scenario {
        name: "managers_that_advertise_ipv6_listen_on_it",
        options: || Options::for_test(2),
        run: managers_that_advertise_ipv6_listen_on_it,
        every_client: false,
    },
    Scenario {
        name: "a_manager_returns_from_a_wrong_address",
        options: || Options::for_test(3),
        run: a_manager_returns_from_a_wrong_address,
        every_client: false,
    },
];

/// Changes a node's address, as a DHCP server would.
fn move_to(node: &Node, address: &str) -> Result<()> {
    let script = format!(
        "ip address del {}/24 dev eth0; ip address add {address}/24 dev eth0; ip route replace default via 10.99.0.254",
        node.address()
    );
    node.inside_ok(&["sh", "-c", &script]).map(drop)
}

/// Runs a task on each machine, behind port 8080; returns their ids.
fn serve_everywhere(lab: &Lab) -> Result<Vec<String>> {
    on_all(lab, |node| node.build_whoami().map(drop))?;
    let options = ["--mode", "global", "--hostname", "{{.Node.Hostname}}", "--publish", "8080:80", "whoami"];
    create(lab.node(1), "web", &options)?;
    task_ids(lab)
}

fn task_ids(lab: &Lab) -> Result<Vec<String>> {
    settled(lab.node(1), "web", lab.nodes().len()).map(|tasks| ids_beside(&tasks, ""))
}

/// Waits until each of 9 connections to `address` is answered, and all machines take part.
fn all_answer(lab: &Lab, address: &str) -> Result<()> {
    wait::until("answers of all machines", || {
        let mut seen = BTreeSet::new();
        for _ in 0..9 {
            let response = lab.outside_ok(&["curl", "-sS", "--max-time", "1", &format!("http://{address}:8080/")])?;
            seen.extend(response.lines().find(|line| line.starts_with("Hostname: ")).map(str::to_owned));
        }
        ensure!(seen.len() == lab.nodes().len(), "{seen:?}");
        Ok(())
    })
}

/// Waits until `node` has learned of a manager at `address` through its session.
fn knows_manager(node: &Node, address: &str) -> Result<()> {
    wait::until(&format!("{} to know of {address}", node.name()), || {
        let swarm = &node.get("/info")?["Swarm"];
        ensure!(swarm["RemoteManagers"].to_string().contains(&format!("{address}:2377")), "{swarm}");
        Ok(())
    })
}

fn nodes_move(lab: &mut Lab) -> Result<()> {
    formed(lab, 1)?;
    let first = lab.node(1);
    let before = serve_everywhere(lab)?;
    all_answer(lab, "10.99.0.1")?;

    // One while its daemon runs, the other while it does not.
    move_to(lab.node(2), "10.99.0.22")?;
    lab.node(3).stop_daemon()?;
    move_to(lab.node(3), "10.99.0.33")?;
    lab.node(3).start_daemon()?;
    for (name, address) in [("h2", "10.99.0.22"), ("h3", "10.99.0.33")] {
        wait::until("the new address", || {
            let shown = first.ok(&["node", "inspect", "--format", "{{.Status.Addr}} {{.Status.State}}", name])?;
            ensure!(shown == format!("{address} ready"), "{shown}");
            Ok(())
        })?;
    }
    all_answer(lab, "10.99.0.1")?;

    the_only_manager_moves(lab)?;
    nodes_become(first, &["h1 Ready Active Leader", "h2 Ready Active", "h3 Ready Active"])?;
    all_answer(lab, "10.99.0.11")?;
    ensure!(task_ids(lab)? == before, "a task was replaced");
    Ok(())
}

/// The manager contacts h2 itself; h3 blocks incoming connections and is updated manually.
fn the_only_manager_moves(lab: &Lab) -> Result<()> {
    let first = lab.node(1);
    let called = lab.node(2);
    let closed = lab.node(3);
    closed.inside_ok(&[
        "nft",
        "table inet own { chain in { type filter hook input priority 0; tcp dport 2377 drop; }; }",
    ])?;
    move_to(first, "10.99.0.11")?;
    // It was given its address, and keeps it until it is given another one.
    first.with(Client::skep()).ok(&["swarm", "address", "--advertise-addr", "10.99.0.11"])?;
    knows_manager(first, "10.99.0.11")?;
    let token = first.ok(&["swarm", "join-token", "worker"])?;
    ensure!(token.contains("10.99.0.11:2377"), "{token}");

    let by_hand = closed.with(Client::skep());
    let refusal = by_hand.refused(&["swarm", "address", "--manager", "10.99.0.254"])?;
    ensure!(refusal.contains("no manager of this swarm responds: cannot connect to 10.99.0.254:2377"), "{refusal}");
    by_hand.ok(&["swarm", "address", "--manager", "10.99.0.11"])?;
    knows_manager(closed, "10.99.0.11")?;
    knows_manager(called, "10.99.0.11")?;
    wait::until("the worker to close its port", || {
        let listening = called.inside_ok(&["ss", "-Hltn", "sport = 2377"])?;
        ensure!(listening.is_empty(), "{listening}");
        Ok(())
    })
}

/// Neither manager can find the other, so the test follows the manual's recovery procedure.
fn all_managers_move(lab: &mut Lab) -> Result<()> {
    formed(lab, 2)?;
    let first = lab.node(1);
    let second = lab.node(2);
    for (node, address) in [(first, "10.99.0.11"), (second, "10.99.0.22")] {
        node.stop_daemon()?;
        move_to(node, address)?;
    }
    [first, second].into_iter().try_for_each(Node::start_daemon)?;
    first.ok(&["swarm", "init", "--force-new-cluster", "--advertise-addr", "10.99.0.11"])?;
    lab.node(3).with(Client::skep()).ok(&["swarm", "address", "--manager", "10.99.0.11"])?;
    second.ok(&["swarm", "leave", "--force"])?;
    first.ok(&["node", "rm", "--force", "h2"])?;
    second.ok(&["swarm", "join", "--token", &first.ok(&["swarm", "join-token", "-q", "manager"])?, "10.99.0.11"])?;
    knows_manager(lab.node(3), "10.99.0.22")?;
    all_ready(lab, 2)
}

/// Each needs the other's vote to have its new address recorded.
fn one_of_two_managers_moves(lab: &mut Lab) -> Result<()> {
    formed(lab, 2)?;
    let before = serve_everywhere(lab)?;
    for (number, address) in [(1, "10.99.0.11"), (2, "10.99.0.22")] {
        move_to(lab.node(number), address)?;
        if number == 1 {
            lab.node(1).with(Client::skep()).ok(&["swarm", "address", "--advertise-addr", address])?;
        }
        on_all(lab, |node| knows_manager(node, address))?;
        all_ready(lab, 2)?;
        all_answer(lab, address)?;
    }
    ensure!(task_ids(lab)? == before, "a task was replaced");
    Ok(())
}

/// A backup of the data root is tried on another machine of the same network.
fn the_manager_is_copied(lab: &mut Lab) -> Result<()> {
    let original = lab.node(1);
    let copy = lab.node(2);
    original.ok(&["swarm", "init", "--advertise-addr", "eth0"])?;
    on_all(lab, Node::stop_daemon)?;
    let backup = original.scratch().join("backup.tar").to_string_lossy().into_owned();
    original.inside_ok(&["tar", "-C", "/var/lib/skep", "-cf", &backup, "swarm"])?;
    copy.inside_ok(&["tar", "-C", "/var/lib/skep", "-xf", &backup])?;
    original.start_daemon()?;
    knows_manager(original, &original.address())?;
    copy.start_daemon()?;
    logged(copy, "a manager responds at this node's previous address")?;
    logged(copy, &format!("this machine is a copy of the manager at {}", original.address()))?;
    copy.refused(&["node", "ls"]).map(drop)
}

/// h1 has a second network, whose range h2 knows nothing of and takes for `docker_gwbridge`.
fn client_in_gateway_range(lab: &mut Lab) -> Result<()> {
    lab.outside_ok(&["ip", "address", "add", "172.18.0.254/16", "dev", "br0"])?;
    lab.node(1).inside_ok(&["ip", "address", "add", "172.18.0.100/16", "dev", "eth0"])?;
    formed(lab, 1)?;
    serve_everywhere(lab)?;
    let gateway = lab.node(2).get("/networks/docker_gwbridge")?;
    ensure!(gateway["IPAM"]["Config"][0]["Subnet"] == "172.18.0.0/16", "{gateway}");
    all_answer(lab, "172.18.0.100")
}

fn managers_that_advertise_ipv6_listen_on_it(lab: &mut Lab) -> Result<()> {
    let first = lab.node(1);
    first.ok(&["swarm", "init", "--advertise-addr", &first.address_ipv6()])?;
    let token = first.ok(&["swarm", "join-token", "--quiet", "manager"])?;
    lab.node(2).ok(&["swarm", "join", "--token", &token, &format!("[{}]", first.address_ipv6())])?;
    knows_manager(first, &format!("[{}]", lab.node(2).address_ipv6()))?;
    all_ready(lab, 2)
}

fn a_manager_returns_from_a_wrong_address(lab: &mut Lab) -> Result<()> {
    formed(lab, 3)?;
    let third = lab.node(3);
    let taken = lab.node(2).address();
    knows_manager(third, &taken)?;
    let refusal = third.with(Client::skep()).refused(&["swarm", "address", "--advertise-addr", &taken])?;
    ensure!(refusal.contains("the address of another manager"), "{refusal}");
    for address in ["10.99.0.77", &third.address()] {
        third.with(Client::skep()).ok(&["swarm", "address", "--advertise-addr", address])?;
        knows_manager(lab.node(1), address)?;
    }
    all_ready(lab, 3)
}
