//! Flags of the `network` subcommands.

use super::{InspectFlags, ListFlags, PruneFlags, RemoveFlags};
use clap::{Args, Subcommand};

#[derive(Subcommand, Debug)]
pub(crate) enum NetworkCommand {
    /// Connect a container to a network
    Connect(ConnectFlags),
    /// Create a network
    Create(Box<NetworkCreateFlags>),
    /// Disconnect a container from a network
    Disconnect(DisconnectFlags),
    /// Show detailed information about networks
    Inspect(NetworkInspectFlags),
    /// List networks
    #[command(visible_alias = "list")]
    Ls(ListFlags),
    /// Remove unused networks
    Prune(PruneFlags),
    /// Remove networks
    #[command(visible_alias = "remove")]
    Rm(RemoveFlags),
    /// Show the path of a service's packets, with counters
    Trace(PacketTraceFlags),
    /// Compare the kernel's network state with the desired state
    Verify(NetworkVerifyFlags),
}

#[derive(Args, Debug)]
pub(crate) struct PacketTraceFlags {
    /// Service by name or id
    pub(crate) service: String,
    /// Query every node of the swarm (run on a manager)
    #[arg(long)]
    pub(crate) all_nodes: bool,
    /// Output format: text or json
    #[arg(long, default_value = "text", value_parser = ["text", "json"])]
    pub(crate) format: String,
}

#[derive(Args, Debug)]
pub(crate) struct NetworkVerifyFlags {
    /// Query every node of the swarm (run on a manager)
    #[arg(long)]
    pub(crate) all_nodes: bool,
    /// Print the table of the paths between nodes to standard output, not to standard error
    #[arg(long)]
    pub(crate) links: bool,
    /// Output format: text or json
    #[arg(long, default_value = "text", value_parser = ["text", "json"])]
    pub(crate) format: String,
}

#[derive(Args, Debug)]
pub(crate) struct NetworkCreateFlags {
    /// Allow standalone containers to attach (overlay)
    #[arg(long)]
    pub(crate) attachable: bool,
    /// Copy the configuration from this network
    #[arg(long, default_value = "")]
    pub(crate) config_from: String,
    /// Create a configuration-only network for use with --config-from
    #[arg(long)]
    pub(crate) config_only: bool,
    /// Network driver
    #[arg(short, long, default_value = "bridge")]
    pub(crate) driver: String,
    /// Subnet (CIDR, repeatable)
    #[arg(long)]
    pub(crate) subnet: Vec<String>,
    /// Gateway of a subnet
    #[arg(long)]
    pub(crate) gateway: Vec<String>,
    /// Range within the subnet to allocate addresses from
    #[arg(long)]
    pub(crate) ip_range: Vec<String>,
    /// Reserved address (name=address)
    #[arg(long)]
    pub(crate) aux_address: Vec<String>,
    /// Create the swarm's routing mesh (ingress) network
    #[arg(long)]
    pub(crate) ingress: bool,
    /// Block external access to and from the network
    #[arg(long)]
    pub(crate) internal: bool,
    /// Enable IPv4 (default: true)
    #[arg(long, default_value_t = true)]
    pub(crate) ipv4: bool,
    /// Enable IPv6
    #[arg(long)]
    pub(crate) ipv6: bool,
    /// IP address management (IPAM) driver
    #[arg(long, default_value = "default")]
    pub(crate) ipam_driver: String,
    /// Set an IPAM driver option
    #[arg(long)]
    pub(crate) ipam_opt: Vec<String>,
    /// Set a label
    #[arg(long)]
    pub(crate) label: Vec<String>,
    /// Set a driver option
    #[arg(short, long)]
    pub(crate) opt: Vec<String>,
    /// Scope of the network: local or swarm
    #[arg(long, default_value = "")]
    pub(crate) scope: String,
    /// Name of the new network
    pub(crate) name: String,
}

#[derive(Args, Debug)]
pub(crate) struct NetworkInspectFlags {
    /// Also show the network's services and their tasks
    #[arg(short, long)]
    pub(crate) verbose: bool,
    #[command(flatten)]
    pub(crate) inspect: InspectFlags,
}

#[derive(Args, Debug)]
pub(crate) struct ConnectFlags {
    /// Add a network alias for the container
    #[arg(long)]
    pub(crate) alias: Vec<String>,
    /// Add a link to another container (NAME[:ALIAS])
    #[arg(long)]
    pub(crate) link: Vec<String>,
    /// Set a driver option
    #[arg(long)]
    pub(crate) driver_opt: Vec<String>,
    /// IPv4 address of the container
    #[arg(long, default_value = "")]
    pub(crate) ip: String,
    /// IPv6 address of the container
    #[arg(long, default_value = "")]
    pub(crate) ip6: String,
    /// Gateway priority: the network with the highest provides the default gateway
    #[arg(long, default_value_t = 0)]
    pub(crate) gw_priority: i64,
    /// Link-local address of the container
    #[arg(long)]
    pub(crate) link_local_ip: Vec<String>,
    /// Network by name or id
    pub(crate) network: String,
    /// Container by name or id
    pub(crate) container: String,
}

#[derive(Args, Debug)]
pub(crate) struct DisconnectFlags {
    /// Disconnect even if the container is in a bad state
    #[arg(short, long)]
    pub(crate) force: bool,
    /// Network by name or id
    pub(crate) network: String,
    /// Container by name or id
    pub(crate) container: String,
}
