//! Tests on hosts whose own firewall drops forwarded traffic.

use crate::common::{HOST, Lab, Namespace, OUTSIDE, bridge_network, connect_request, endpoint, network_id, port};
use skep_model::network::Protocol;
use skep_model::network_state::LocalNetState;
use std::time::{Duration, Instant};

const REPAIR_TIME_MAX: Duration = Duration::from_secs(10);

/// A firewalld-style ruleset, in which both the zone and the base chain reject.
const ZONES: &str = "nft -f - <<END
table inet zones {
    chain public { jump allow; reject with icmpx type admin-prohibited; }
    chain allow { }
    chain dispatch { iifname \"eth9\" goto public; goto public; }
    chain forward {
        type filter hook forward priority filter + 10; policy accept;
        ct state { established, related } accept
        iifname \"lo\" accept
        ct state invalid drop
        jump dispatch
        reject with icmpx type admin-prohibited
    }
}
END";

/// An abridged ufw-style ruleset.
const UFW: &str = "iptables-restore <<END
*filter
:FORWARD DROP [0:0]
:before - [0:0]
:log - [0:0]
:refuse - [0:0]
-A before -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A before -s 10.99.0.66 -j DROP
-A log -m limit --limit 3/min --limit-burst 10 -j LOG --log-prefix blocked
-A refuse -j REJECT
-A FORWARD -j before
-A FORWARD -j log
-A FORWARD -j refuse
COMMIT
END";

/// A container that publishes port 8080.
async fn published(lab: &Lab) -> Namespace {
    let web = Namespace::new();
    web.serve_tcp(80, "web");
    lab.client.put_network(bridge_network(1)).await.unwrap();
    let mut attachment = endpoint(1, 2, &web.path());
    attachment.ports = vec![port(None, 8080, 80, Protocol::Tcp)];
    lab.client.connect_container(connect_request(vec![attachment])).await.unwrap();
    web
}

fn is_open(lab: &Lab, web: &Namespace) -> bool {
    lab.outside.get(HOST, 8080).is_ok_and(|page| page == format!("web {OUTSIDE}")) && web.pings(OUTSIDE)
}

async fn wait_open(lab: &Lab, web: &Namespace) {
    let begin = Instant::now();
    while !is_open(lab, web) {
        assert!(begin.elapsed() < REPAIR_TIME_MAX, "closed: {}", lab.host.run("nft list ruleset"));
    }
    println!("open after {:?}", begin.elapsed());
}

/// Returns the output of `nft list`, without our table and without counters.
fn rules(lab: &Lab) -> String {
    lab.host
        .run("for t in $(nft list tables | grep -v ' skep$' | tr ' ' ,); do nft -s list $(echo $t | tr , ' '); done")
}

/// Checks that containers keep inbound and outbound connectivity under the ruleset `load`, also after it is reloaded,
/// and that skep leaves nothing behind in its tables.
async fn check(load: &str) {
    let lab = Lab::new();
    lab.host.run(load);
    // Listing creates the tables.
    lab.host.run("iptables -S");
    let before = rules(&lab);
    let web = published(&lab).await;
    assert!(is_open(&lab, &web), "{}", lab.host.run("nft list ruleset"));
    lab.assert_converged().await;
    // Other tools can still parse their tables.
    lab.host.run("iptables -S >&2");
    lab.host.run(&format!("nft delete table inet zones 2>/dev/null; {load}"));
    wait_open(&lab, &web).await;
    lab.wait_converged().await;

    lab.client.disconnect_container(&endpoint(1, 2, &web.path()).container).await.unwrap();
    lab.client.remove_network(&network_id(1)).await.unwrap();
    assert_eq!(rules(&lab), before);
}

#[tokio::test]
async fn a_policy_that_drops_lets_containers_through() {
    check("iptables -P FORWARD DROP").await;
    check("nft 'add table ip mine; add chain ip mine f { type filter hook forward priority 0; policy drop; }'").await;
}

#[tokio::test]
async fn firewalls_that_refuse_the_rest_let_containers_through() {
    check(ZONES).await;
    check(UFW).await;
}

#[tokio::test]
async fn what_operators_forbid_stays_forbidden() {
    let lab = Lab::new();
    lab.host.run(UFW);
    let web = published(&lab).await;
    lab.outside.run("ip addr add 10.99.0.66/24 dev p1; ip addr add 10.99.0.67/24 dev p1");
    let ask = |from: &str| {
        lab.outside.run(&format!("ip route add {HOST} dev p1 src {from}"));
        let page = lab.outside.get(HOST, 8080);
        lab.outside.run(&format!("ip route del {HOST}"));
        page.is_ok_and(|page| page.ends_with(from))
    };
    assert!(!ask("10.99.0.66") && ask("10.99.0.67"));
    // Through Docker's `DOCKER-USER` chain, even when nothing else is dropped.
    for policy in ["DROP", "ACCEPT"] {
        lab.host.run(&format!(
            "iptables -F; iptables -X; iptables -P FORWARD {policy}; \
             iptables -N DOCKER-USER; iptables -A DOCKER-USER -s 10.99.0.67 -j DROP"
        ));
        wait_open(&lab, &web).await;
        lab.wait_converged().await;
        assert!(!ask("10.99.0.67") && ask("10.99.0.66"), "{}", lab.host.run("iptables -S"));
    }
}

#[tokio::test]
async fn the_host_firewall_is_left_alone_when_so_configured() {
    let lab = Lab::new();
    lab.client.replace_local_state(LocalNetState { leaves_filters: true, ..LocalNetState::default() }).await.unwrap();
    lab.host.run("iptables -P FORWARD DROP");
    let before = rules(&lab);
    let web = published(&lab).await;
    assert!(!is_open(&lab, &web));
    assert_eq!(rules(&lab), before);
}

#[tokio::test]
async fn a_netd_that_was_killed_takes_its_rules_away_later() {
    let mut lab = Lab::new();
    lab.host.run("iptables -P FORWARD DROP");
    let before = rules(&lab);
    let web = published(&lab).await;
    lab.kill_netd();
    assert!(is_open(&lab, &web));
    lab.start_netd();
    lab.client.replace_local_state(LocalNetState::default()).await.unwrap();
    assert_eq!(rules(&lab), before);
}

#[tokio::test]
async fn a_filter_that_cannot_be_changed_is_named_with_a_remedy() {
    let lab = Lab::new();
    lab.host.run("iptables-legacy -P FORWARD DROP");
    let web = published(&lab).await;
    assert!(!is_open(&lab, &web));
    let failing = lab.client.status().await.unwrap().failing;
    let remedy =
        failing.iter().find_map(|line| line.split_once("iptables-legacy refuses packets of containers: type "));
    lab.host.run(remedy.unwrap().1);
    wait_open(&lab, &web).await;
    lab.client.put_network(bridge_network(1)).await.unwrap();
    assert_eq!(lab.client.status().await.unwrap().failing, Vec::<String>::new());
}
