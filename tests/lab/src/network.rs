//! The lab's switch and links, and network partitions.
//!
//! The switch is a bridge in its own network namespace, invisible to the machine that runs the lab. Its own address
//! doubles as the outside machine.

use crate::client::success;
use anyhow::{Context, Result};
use std::fmt::Write as _;
use std::io::Write as _;
use std::process::{Command, Stdio};

/// Address of the outside machine, which is also every machine's gateway.
pub const OUTSIDE_ADDRESS: &str = "10.99.0.254";
/// IPv6 address of the outside machine.
pub const OUTSIDE_ADDRESS_IPV6: &str = "fd99::254";
/// MAC address of the outside machine. A bridge without its own address borrows that of a port, and changes it when the
/// port is removed. The other machines would then send their responses to the old address, and requests would time out.
const OUTSIDE_MAC: &str = "02:00:0a:63:00:fe";
/// Name suffix of the switch's network namespace.
pub const SWITCH_SUFFIX: &str = "sw";

/// Address of machine `number`, counted from 1.
#[must_use]
pub fn address(number: usize) -> String {
    format!("10.99.0.{number}")
}

/// Returns the IPv6 address of machine `number`, counted from 1.
#[must_use]
pub fn address_ipv6(number: usize) -> String {
    format!("fd99::{number}")
}

/// The switch of one lab, identified by its network namespace.
#[derive(Debug, Clone)]
pub(crate) struct Switch {
    pub(crate) namespace: String,
}

impl Switch {
    pub(crate) fn new(lab: &str) -> Self {
        Self { namespace: format!("{lab}{SWITCH_SUFFIX}") }
    }

    /// Creates the switch.
    pub(crate) fn create(&self) -> Result<()> {
        let name = &self.namespace;
        ip(&[
            format!("netns add {name}"),
            format!("-n {name} link set lo up"),
            format!("-n {name} link add br0 address {OUTSIDE_MAC} type bridge stp_state 0 forward_delay 0"),
            format!("-n {name} link set br0 up"),
            format!("-n {name} addr add {OUTSIDE_ADDRESS}/24 dev br0"),
            format!("-n {name} addr add {OUTSIDE_ADDRESS_IPV6}/64 dev br0 nodad"),
        ])?;
        // Before br_netfilter, where the kernel has it: a chain at 0 would not see what passed that.
        self.nft(
            "table bridge lab {\n set cut { type ifname . ifname; }\n chain forward {\n \
             type filter hook forward priority -200;\n iifname . oifname @cut drop\n }\n}\n",
        )
    }

    /// Gives machine `number` a network namespace with a cable to the switch.
    pub(crate) fn plug_in(&self, number: usize, namespace: &str) -> Result<()> {
        let switch = &self.namespace;
        let address = address(number);
        let address_ipv6 = address_ipv6(number);
        ip(&[
            format!("netns add {namespace}"),
            format!("-n {switch} link add p{number} type veth peer name eth0 netns {namespace}"),
            format!("-n {switch} link set p{number} master br0 up"),
            format!("-n {namespace} link set lo up"),
            format!("-n {namespace} addr add {address}/24 dev eth0"),
            format!("-n {namespace} addr add {address_ipv6}/64 dev eth0 nodad"),
            format!("-n {namespace} link set eth0 up"),
            format!("-n {namespace} route add default via {OUTSIDE_ADDRESS}"),
            format!("-n {namespace} -6 route add default via {OUTSIDE_ADDRESS_IPV6}"),
        ])
    }

    /// Removes a machine's link and its network namespace, with everything in it.
    pub(crate) fn unplug(&self, number: usize, namespace: &str) -> Result<()> {
        // The kernel removes a namespace's links some time later; the cable's name is needed at once.
        ip(&[format!("-n {} link del p{number}", self.namespace), format!("netns del {namespace}")])
    }

    /// Splits the link of machine `number` and returns the two new interfaces, for a [`crate::distance::Line`] to
    /// connect. The switch port keeps its name.
    pub(crate) fn lengthen(&self, number: usize, namespace: &str) -> Result<[String; 2]> {
        let switch = &self.namespace;
        let ends = [format!("m{number}"), format!("s{number}")];
        let [machine_end, switch_end] = &ends;
        ip(&[
            // Oversized frames that rely on segmentation offload would not pass.
            format!("-n {namespace} link set eth0 gso_max_segs 1"),
            format!("-n {switch} link set p{number} nomaster down"),
            format!("-n {switch} link set p{number} name {machine_end}"),
            format!("-n {switch} link add {switch_end} type veth peer name p{number}"),
            format!("-n {switch} link set {switch_end} up"),
            format!("-n {switch} link set {machine_end} up"),
            format!("-n {switch} link set p{number} master br0 up"),
        ])?;
        Ok(ends)
    }

    /// Pulls or plugs the cable of machine `number`.
    pub(crate) fn set_cable(&self, number: usize, plugged: bool) -> Result<()> {
        let state = if plugged { "up" } else { "down" };
        ip(&[format!("-n {} link set p{number} {state}", self.namespace)])
    }

    /// Drops or passes what the first machine of each pair sends to the second.
    pub(crate) fn set_ways(&self, pairs: &[(usize, usize)], cut: bool) -> Result<()> {
        let verb = if cut { "add" } else { "delete" };
        let mut script = String::new();
        for (from, to) in pairs {
            // Writing to a string cannot fail.
            let _ = writeln!(script, "{verb} element bridge lab cut {{ \"p{from}\" . \"p{to}\" }}");
        }
        self.nft(&script)
    }

    /// Removes all partitions.
    pub(crate) fn clear_ways(&self) -> Result<()> {
        self.nft("flush set bridge lab cut\n")
    }

    fn nft(&self, script: &str) -> Result<()> {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.namespace, "nft", "-f", "-"]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        child.stdin.take().context("a piped input")?.write_all(script.as_bytes())?;
        success(&child.wait_with_output()?).map(drop).with_context(|| format!("nft: {script}"))
    }
}

fn ip(lines: &[String]) -> Result<()> {
    for line in lines {
        let output = Command::new("ip").args(line.split(' ')).stdin(Stdio::null()).output()?;
        success(&output).with_context(|| format!("ip {line}"))?;
    }
    Ok(())
}
