//! Workers that cannot reach the addresses that the managers advertise.

use super::{wait_for_pair, wait_until_printed};
use crate::everyday::common::{becomes, own, run, shell};
use crate::swarm::all_ready;
use anyhow::Result;
use skep_conformance::{Lab, Node, wait};
use skep_lab::internet::Nat;

pub(super) fn behind_nat(lab: &Lab) -> Result<()> {
    let manager = lab.node(1);
    lab.put_behind_nat(1, Nat::OneToOne, "172.31.0.11")?;
    lab.put_behind_nat(2, Nat::OneToOne, "172.31.5.12")?;
    lab.put_behind_nat(3, Nat::Home, "192.168.1.20")?;
    run(manager, "swarm init")?;
    for number in [2, 3] {
        join(lab, number, &manager.address())?;
    }
    all_ready(lab, 1)?;
    for number in [2, 3] {
        wait_for_pair(lab, (number, 1), "Path", "direct")?;
    }
    renew_all_certificates(manager)?;
    wait_until_printed(lab, &["node", "promote", "h3"], "h3 is not a manager yet")?;
    wait_until_printed(lab, &["node", "ls"], "h3 is not a manager yet")?;
    run(manager, "node demote h3")?;

    // The routers do not lead a machine back to itself, and the next leader's agent must still reach it.
    let second = lab.node(2);
    for node in [manager, second] {
        run(&own(node), &format!("swarm address --advertise-addr {}", node.address()))?;
    }
    wait::until("the promotion", || run(manager, "node promote h2"))?;
    hand_over_to_second(lab)?;
    renew_all_certificates(second)
}

pub(super) fn without_ipv4(lab: &Lab) -> Result<()> {
    let [first, second, worker] = [1, 2, 3].map(|number| lab.node(number));
    shell(worker, "ip -4 address flush dev eth0")?;
    run(first, &format!("swarm init --advertise-addr {}", first.address()))?;
    join(lab, 2, &first.address())?;
    join(lab, 3, &format!("[{}]", first.address_ipv6()))?;
    run(first, "node promote h2")?;
    hand_over_to_second(lab)?;
    renew_all_certificates(second)?;
    wait_for_pair(lab, (3, 2), "Path", "direct")?;

    // The task's node has no route to an IPv4 client.
    worker.import_busybox()?;
    shell(worker, "sysctl -qw net.ipv4.conf.all.rp_filter=2")?;
    run(second, "service create -d --name web --constraint node.hostname==h3 -p 8080:80 busybox httpd -f -h /etc")?;
    let url = format!("http://{}:8080/hostname", first.address());
    wait::until("the published port", || lab.outside_ok(&["curl", "-fsS", "-m", "3", "--noproxy", "*", &url]))?;
    run(second, "service rm web")?;

    // A follower knows the leader by its IPv4 address.
    run(worker, "swarm leave")?;
    run(second, "node rm --force h3")?;
    run(second, "node promote h1")?;
    wait::until("the follower", || run(first, "node ls"))?;
    join(lab, 3, &format!("[{}]", first.address_ipv6()))?;
    all_ready(lab, 2)?;

    shell(first, "ip -6 address flush dev eth0")?;
    let warning = "h3 and manager h1 share no IP family";
    wait_until_printed(lab, &["node", "promote", "h1"], warning)?;
    wait_until_printed(lab, &["doctor"], warning)
}

fn hand_over_to_second(lab: &Lab) -> Result<()> {
    let second = lab.node(2);
    all_ready(lab, 2)?;
    wait::until("the demotion", || run(second, "node demote h1"))?;
    becomes("true", || run(second, "node inspect --format {{.ManagerStatus.Leader}} h2")).map(drop)
}

fn join(lab: &Lab, number: usize, address: &str) -> Result<()> {
    let token = run(lab.node(1), "swarm join-token --quiet worker")?;
    wait::until("the join", || run(lab.node(number), &format!("swarm join --token {token} {address}:2377"))).map(drop)
}

fn renew_all_certificates(manager: &Node) -> Result<()> {
    run(&own(manager), "swarm ca --rotate --detach")?;
    becomes("false", || run(manager, "info --format {{.Swarm.Cluster.RootRotationInProgress}}")).map(drop)
}
