//! Turns the lab's switch into the internet, with providers' firewalls and routers that translate addresses.

use crate::{Lab, OUTSIDE_ADDRESS};
use anyhow::Result;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Nat {
    /// Forwards every port, as for a cloud server.
    OneToOne,
    /// Forwards no port, and gives each flow a random one.
    Home,
}

impl Lab {
    /// Puts a router between a machine and the switch. The router gets the machine's IPv4 address, and the machine
    /// `private`, which must not end in `.1`.
    ///
    /// # Errors
    /// A command fails.
    pub fn put_behind_nat(&self, number: usize, nat: Nat, private: &str) -> Result<()> {
        let node = self.node(number);
        let public = node.address();
        let gateway = format!("{}1", private.trim_end_matches(char::is_numeric));
        let (incoming, ports) = match nat {
            Nat::OneToOne => (format!("dnat to {private}"), ""),
            Nat::Home => ("drop".to_owned(), "random"),
        };
        let script = format!(
            "ip netns add router; ip link set eth0 netns router; ip link add eth0 type veth peer name lan netns router
             ip -n router link set eth0 up; ip -n router address add {public}/24 dev eth0
             ip -n router link set lan up; ip -n router address add {gateway}/24 dev lan
             ip -n router route add default via {OUTSIDE_ADDRESS}
             ip link set eth0 up; ip address add {private}/24 dev eth0; ip route add default via {gateway}
             nsenter --net=/run/netns/router sysctl -qw net.ipv4.ip_forward=1
             nsenter --net=/run/netns/router nft 'table ip router {{
               chain former {{ type filter hook prerouting priority -300; iifname eth0 fib daddr type != local drop; }}
               chain incoming {{ type nat hook prerouting priority -100; iifname eth0 {incoming}; }}
               chain outgoing {{ type nat hook postrouting priority 100; oifname eth0 masquerade {ports}; }}
             }}'"
        );
        node.inside_ok(&["sh", "-ec", &script]).map(drop)
    }

    /// Gives the router in front of a machine another address, which ends the flows that the machine has begun.
    ///
    /// # Errors
    /// The machine has no router.
    pub fn change_nat_address(&self, number: usize, public: &str) -> Result<()> {
        let script = format!(
            "ip -n router -4 address flush dev eth0; ip -n router address add {public}/24 dev eth0
             ip -n router route add default via {OUTSIDE_ADDRESS}"
        );
        self.node(number).inside_ok(&["sh", "-ec", &script]).map(drop)
    }

    /// Replaces the nftables rules for the packets between machines. The port of machine 1 is `p1`.
    ///
    /// # Errors
    /// The rules are malformed.
    pub fn set_provider_firewall(&self, rules: &str) -> Result<()> {
        let chain = format!("chain filter {{ type filter hook forward priority -190; {rules}\n}}");
        let script =
            format!("table bridge provider; delete table bridge provider; table bridge provider {{ {chain}; }}");
        self.outside_ok(&["nft", &script]).map(drop)
    }
}
