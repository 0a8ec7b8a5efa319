//! Tests of overlays encrypted between hosts. On a kernel without IPsec, such a network is not created at all.

#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "tests")]

mod common;

use common::cluster::{host_address, state, task};
use common::swarm::{attachments, gateway_bridge, overlay_id};
use common::{Lab, Namespace, connect_request};
use libtest_mimic::{Arguments, Completion, Trial};
use skep_model::cluster::SecretBytes;
use skep_model::network_state::ClusterNetState;

fn main() {
    let netd_process = || {
        common::netd_process();
        Ok(())
    };
    let trials = vec![
        // Not a test: runs netd when started by the lab.
        Trial::test("netd_process", netd_process).with_ignored_flag(true),
        trial(
            "only_encrypted_packets_travel_between_hosts_also_while_keys_change",
            true,
            only_encrypted_packets_travel,
        ),
        trial("encrypted_packets_pass_a_translation_of_addresses", true, packets_pass_a_translation_of_addresses),
        trial("an_encrypted_network_is_refused_without_ipsec", false, refused),
    ];
    libtest_mimic::run(&Arguments::from_args(), trials).exit();
}

/// Builds a test that is skipped unless the kernel's IPsec support matches `needs_ipsec`.
fn trial(name: &str, needs_ipsec: bool, test: impl AsyncFnOnce() + Send + 'static) -> Trial {
    Trial::ignorable_test(name, move || {
        // Probe here instead of while a client waits: an emulated machine loads the modules slowly.
        match (needs_ipsec, skep_netd::kernel::xfrm::is_ipsec_usable()) {
            (true, false) => Ok(Completion::ignored_with("needs a kernel with IPsec: cargo xtask stock-kernel")),
            (false, true) => Ok(Completion::ignored_with("needs a kernel without IPsec")),
            _ => {
                tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(test());
                Ok(Completion::Completed)
            }
        }
    })
}

/// Returns the state that managers would send a host, with keys made of these numbers.
fn encrypted(generation: u64, own: u8, keys: &[u8]) -> ClusterNetState {
    let mut state = state(generation, own, 2, &[task(10, 1), task(12, 2)]);
    for network in state.networks.iter_mut().filter(|network| network.id == overlay_id()) {
        network.encrypted = true;
    }
    state.keys = [(host_address(3 - own), keys.iter().map(|key| SecretBytes(vec![*key; 32])).collect())].into();
    state
}

/// Counts the packets that pass the switch: ESP, and the overlay's in clear, by its VNI. The routing mesh's probes are
/// not counted, because its tunnel is never encrypted.
struct Wire<'a>(&'a Namespace);

impl<'a> Wire<'a> {
    fn new(switch: &'a Namespace) -> Self {
        switch.run(
            "nft 'table bridge wire { chain seen { type filter hook forward priority 0; \
             ip protocol esp counter comment \"esp\"; udp dport 4789 @th,96,24 4097 counter comment \"clear\"; }
             }'",
        );
        Self(switch)
    }

    fn passed(&self, kind: &str) -> u64 {
        let rules = self.0.run("nft list table bridge wire");
        let line = rules.lines().find(|line| line.contains(kind)).unwrap();
        let (_, count) = line.split_once("packets ").unwrap();
        count.split(' ').next().unwrap().parse().unwrap()
    }
}

async fn only_encrypted_packets_travel() {
    let mut hosts = Lab::several(2);
    let wire = hosts[0].outside.clone();
    let wire = Wire::new(&wire);
    let tasks = [Namespace::new(), Namespace::new()];
    for ((host, namespace), (own, last)) in hosts.iter().zip(&tasks).zip([(1, 10), (2, 12)]) {
        host.client.put_network(gateway_bridge()).await.unwrap();
        host.client.set_cluster_state(encrypted(1, own, &[7])).await.unwrap();
        host.client.connect_container(connect_request(attachments(last, namespace))).await.unwrap();
        namespace.serve_tcp(80, &last.to_string());
        assert!(namespace.run("ip link show eth0").contains("mtu 1416"));
        // The host received the task's ports before the task existed.
        host.wait_converged().await;
    }
    let responses = || tasks[0].get("10.0.1.12", 80).unwrap() == "12 10.0.1.10";
    assert!(responses());
    // Full-size packets fit too.
    tasks[0].run("busybox ping -c 2 -W 5 -s 1388 10.0.1.12");
    assert!(wire.passed("esp") > 10);

    // Nodes receive a new key one after another and stay connected throughout.
    for (generation, keys) in (2..).zip([&[7, 8][..], &[7, 8, 9], &[8, 9, 10]]) {
        for (host, own) in hosts.iter().zip(1..) {
            host.client.set_cluster_state(encrypted(generation, own, keys)).await.unwrap();
            assert!(responses(), "{keys:?}, host {own}");
        }
    }
    // Each direction under each of three keys.
    let associations = || hosts[0].host.run("ip xfrm state").matches("proto esp").count();
    assert_eq!(associations(), 6);
    let files = std::fs::read_dir(hosts[0].names_directory().parent().unwrap()).unwrap();
    for file in files.map(|entry| entry.unwrap().path()).filter(|path| path.is_file()) {
        let bytes = std::fs::read(&file).unwrap();
        assert!(!bytes.windows(16).any(|window| window == [9; 16]), "a key is in {}", file.display());
    }

    // A restarted netd has no keys until it receives them, and leaves the kernel's keys in place.
    hosts[0].kill_netd();
    hosts[0].start_netd();
    hosts[0].assert_converged().await;
    assert!(responses());
    hosts[0].client.set_cluster_state(encrypted(4, 1, &[8, 9, 10])).await.unwrap();
    hosts[0].assert_converged().await;
    // Flushed associations are restored, and nothing is sent unencrypted meanwhile.
    hosts[0].host.run("ip xfrm state flush");
    hosts[0].wait_converged().await;
    assert!(responses());
    assert_eq!(wire.passed("clear"), 0);

    // Unencrypted packets, as a misconfigured node would send, are dropped.
    hosts[1].kill_netd();
    hosts[1].host.run("nft delete chain inet skep encrypted_out");
    assert!(tasks[1].get("10.0.1.10", 80).is_err());
    assert!(wire.passed("clear") > 0);
    hosts[0].client.clear_cluster_state().await.unwrap();
    assert_eq!(hosts[0].host.run("ip xfrm state; ip xfrm policy"), "");
}

/// Models cloud machines behind NAT, whose public addresses are not on any interface.
async fn packets_pass_a_translation_of_addresses() {
    let hosts = Lab::several(2);
    hosts[1]
        .host
        .run("ip addr flush dev eth0; ip addr add 10.98.0.2/24 dev eth0; ip route add default via 10.98.0.254");
    hosts[0].outside.run(
        "ip link set h2 nomaster; ip addr add 10.98.0.254/24 dev h2; ip addr add 10.99.0.2/24 dev p1; \
         echo 1 > /proc/sys/net/ipv4/ip_forward; \
         nft 'table ip cloud { chain in { type nat hook prerouting priority -100; ip daddr 10.99.0.2 dnat to 10.98.0.2; }; \
         chain out { type nat hook postrouting priority 100; ip saddr 10.98.0.2 snat to 10.99.0.2; }; }'",
    );
    let tasks = [Namespace::new(), Namespace::new()];
    for ((host, namespace), (own, last)) in hosts.iter().zip(&tasks).zip([(1, 10), (2, 12)]) {
        host.client.put_network(gateway_bridge()).await.unwrap();
        host.client.set_cluster_state(encrypted(1, own, &[7])).await.unwrap();
        host.client.connect_container(connect_request(attachments(last, namespace))).await.unwrap();
        namespace.serve_tcp(80, &last.to_string());
        host.wait_converged().await;
    }
    assert_eq!(tasks[0].get("10.0.1.12", 80).unwrap(), "12 10.0.1.10");
    assert_eq!(tasks[1].get("10.0.1.10", 80).unwrap(), "10 10.0.1.12");
}

/// The network is not created, and a container that needs it gets an explanatory error.
async fn refused() {
    let hosts = Lab::several(2);
    let host = &hosts[0];
    host.client.put_network(gateway_bridge()).await.unwrap();
    host.client.set_cluster_state(encrypted(1, 1, &[7])).await.unwrap();
    let status = host.client.status().await.unwrap();
    let text = "network mesh is encrypted, and the kernel has no IPsec (ESP)";
    assert!(status.failing.iter().any(|line| line == text), "{status:?}");
    assert_eq!(host.overlay_namespaces(), 0);
    let namespace = Namespace::new();
    let error = host.client.connect_container(connect_request(attachments(10, &namespace))).await.unwrap_err();
    assert_eq!(error.message, "network mesh is encrypted, and the kernel of this node has no IPsec (ESP) for that");
    assert!(!namespace.run("ip link").contains("eth"));
}
