//! The network daemon. In a separate process, it reconciles the kernel with the desired network state, load-balances,
//! publishes ports and serves DNS.
//!
//! One worker thread owns the desired state and all kernel access ([`worker`]); the async side only receives requests
//! ([`server`]) and serves DNS queries ([`dns`]). Decisions are pure functions: [`desired_kernel_state`] computes the
//! target state, [`kernel::read_state`] reads the actual state, and [`kernel_state_diff`] derives the operations. The
//! same desired state always leads to the same kernel state, and stopping netd leaves the kernel unchanged.
//!
//! Another thread probes the other nodes ([`peer_probes`]). Its results narrow the backends ([`backend_health`]).
//! A third keeps the WireGuard [`link`], and chooses the path to each node ([`link_paths`]).

pub mod backend_health;
pub mod client;
mod closed_ports;
pub mod desired_kernel_state;
pub mod desired_state;
pub mod dns;
mod exits;
mod host_conflicts;
pub mod host_firewall;
pub mod ingress_port;
pub mod internal_network_isolation;
pub mod ipsec;
mod ipv6_relays;
pub mod ipvs;
pub mod kernel;
mod kernel_op_description;
pub mod kernel_state;
pub mod kernel_state_diff;
pub mod link;
pub mod link_paths;
pub mod load_balancer;
pub mod namespace_names;
pub mod nft;
pub mod nlattr;
pub mod packet_path_trace;
pub mod peer_probes;
pub mod port_reservations;
pub mod probe_frames;
mod reconcile_failures;
pub mod reconciler_messages;
pub mod routing_mesh;
pub mod rules;
pub mod server;
pub mod socket_helpers;
pub mod userland_proxy;
pub mod wireguard;
pub mod worker;

use skep_model::error::{Error, Result};
use std::mem::ManuallyDrop;
use std::path::PathBuf;
use std::str::FromStr;

/// Which kernel load balancer netd uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LoadBalancerSetting {
    /// IPVS where the kernel has it and netd can use it, else nftables.
    #[default]
    Auto,
    Ipvs,
    Nftables,
}

impl LoadBalancerSetting {
    /// Returns the value as written in the `--balancer` option.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Ipvs => "ipvs",
            Self::Nftables => "nftables",
        }
    }

    /// Whether this setting allows the load balancer named `balancer` (`ipvs` or `nftables`). `Auto` allows either.
    pub fn is_satisfied_by(self, balancer: &str) -> bool {
        self == Self::Auto || self.as_str() == balancer
    }
}

impl FromStr for LoadBalancerSetting {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        match text {
            "auto" => Ok(Self::Auto),
            "ipvs" => Ok(Self::Ipvs),
            "nftables" => Ok(Self::Nftables),
            _ => Err(Error::invalid(format!("unknown balancer \"{text}\": use auto, ipvs or nftables"))),
        }
    }
}

/// netd's paths and options.
#[derive(Debug, Clone)]
pub struct NetdConfig {
    /// The Unix socket to listen on, created with mode 0600.
    pub socket: PathBuf,
    /// The file that stores the desired state. Overlay namespaces are mounted in a directory next to it. Should be on a
    /// file system that is cleared on reboot.
    pub state: PathBuf,
    /// The directory that outlives a reboot, with the keys and the last state of the link between the nodes.
    pub swarm_directory: PathBuf,
    pub balancer: LoadBalancerSetting,
    /// Whether the parent process holds the [sockets of a previous netd](dns::handover).
    pub parent_has_resolver_sockets: bool,
}

impl NetdConfig {
    /// Returns the directory in which netd bind-mounts network namespaces under readable names.
    pub fn named_netns_directory(&self) -> PathBuf {
        self.state.with_file_name("netns")
    }

    /// Returns the directory where overlay namespaces are mounted.
    pub fn overlay_netns_directory(&self) -> PathBuf {
        self.state.with_file_name("overlays")
    }
}

/// Runs netd until SIGTERM or SIGINT, leaving the kernel state in place on exit.
///
/// # Errors
/// The socket, the state file or netlink cannot be opened, or the thread that configures the kernel died.
pub async fn run_netd(config: NetdConfig) -> Result<()> {
    server::run_server(config).await
}

/// Entry point of `skep netd --socket PATH --state PATH [--balancer auto|ipvs|nftables]`. The caller has parsed the
/// arguments and set up logging.
///
/// # Errors
/// See [`run_netd`].
pub fn main(config: NetdConfig) -> Result<()> {
    // One thread is enough for requests and DNS, and keeps memory use low. The runtime is never dropped, because the
    // worker thread blocks in it until the process exits.
    let runtime = ManuallyDrop::new(tokio::runtime::Builder::new_current_thread().enable_all().build()?);
    runtime.block_on(run_netd(config))
}
