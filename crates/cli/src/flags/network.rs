//! Verbs on networks and volumes.

use super::{InspectFlags, ListFlags, PruneFlags, RemoveFlags};
use clap::{Args, Subcommand};

#[derive(Subcommand, Debug)]
pub(crate) enum Network {
    /// Connect a container to a network
    Connect(Connect),
    /// Create a network
    Create(Box<NetworkCreate>),
    /// Disconnect a container from a network
    Disconnect(Disconnect),
    /// Show everything known of networks
    Inspect(NetworkInspect),
    /// List networks
    #[command(visible_alias = "list")]
    Ls(ListFlags),
    /// Remove unused networks
    Prune(PruneFlags),
    /// Remove networks
    #[command(visible_alias = "remove")]
    Rm(RemoveFlags),
    /// Show the path of a service's packets, with counters
    Trace(TraceFlags),
    /// Compare the kernel with what the networks need
    Verify(VerifyFlags),
}

#[derive(Args, Debug)]
pub(crate) struct TraceFlags {
    /// Service by name or id
    pub(crate) service: String,
    /// Every node of the swarm; ask a manager
    #[arg(long)]
    pub(crate) all_nodes: bool,
    /// Output: text or json
    #[arg(long, default_value = "text", value_parser = ["text", "json"])]
    pub(crate) format: String,
}

#[derive(Args, Debug)]
pub(crate) struct VerifyFlags {
    /// Every node of the swarm; ask a manager
    #[arg(long)]
    pub(crate) all_nodes: bool,
    /// Output: text or json
    #[arg(long, default_value = "text", value_parser = ["text", "json"])]
    pub(crate) format: String,
}

#[derive(Args, Debug)]
pub(crate) struct NetworkCreate {
    /// Containers may be attached to it by hand (overlay)
    #[arg(long)]
    pub(crate) attachable: bool,
    /// Take the settings of this network
    #[arg(long, default_value = "")]
    pub(crate) config_from: String,
    /// Only settings for other networks
    #[arg(long)]
    pub(crate) config_only: bool,
    /// Driver
    #[arg(short, long, default_value = "bridge")]
    pub(crate) driver: String,
    /// Subnet (CIDR, repeatable)
    #[arg(long)]
    pub(crate) subnet: Vec<String>,
    /// Gateway of a subnet
    #[arg(long)]
    pub(crate) gateway: Vec<String>,
    /// Part of the subnet to choose addresses from
    #[arg(long)]
    pub(crate) ip_range: Vec<String>,
    /// Reserved address (name=address)
    #[arg(long)]
    pub(crate) aux_address: Vec<String>,
    /// This is the swarm's routing mesh
    #[arg(long)]
    pub(crate) ingress: bool,
    /// No way out
    #[arg(long)]
    pub(crate) internal: bool,
    /// IPv4 (default: true)
    #[arg(long, default_value_t = true)]
    pub(crate) ipv4: bool,
    /// IPv6 too
    #[arg(long)]
    pub(crate) ipv6: bool,
    /// Address driver
    #[arg(long, default_value = "default")]
    pub(crate) ipam_driver: String,
    /// Address driver option
    #[arg(long)]
    pub(crate) ipam_opt: Vec<String>,
    /// Set a label
    #[arg(long)]
    pub(crate) label: Vec<String>,
    /// Driver option
    #[arg(short, long)]
    pub(crate) opt: Vec<String>,
    /// local or swarm
    #[arg(long, default_value = "")]
    pub(crate) scope: String,
    /// Name of the new network
    pub(crate) name: String,
}

#[derive(Args, Debug)]
pub(crate) struct NetworkInspect {
    /// Services and their tasks too
    #[arg(short, long)]
    pub(crate) verbose: bool,
    #[command(flatten)]
    pub(crate) inspect: InspectFlags,
}

#[derive(Args, Debug)]
pub(crate) struct Connect {
    /// Another name on this network
    #[arg(long)]
    pub(crate) alias: Vec<String>,
    /// Know another container by a name (NAME[:ALIAS])
    #[arg(long)]
    pub(crate) link: Vec<String>,
    /// Driver option
    #[arg(long)]
    pub(crate) driver_opt: Vec<String>,
    /// IPv4 address
    #[arg(long, default_value = "")]
    pub(crate) ip: String,
    /// IPv6 address
    #[arg(long, default_value = "")]
    pub(crate) ip6: String,
    /// The network with the highest has the default gateway
    #[arg(long, default_value_t = 0)]
    pub(crate) gw_priority: i64,
    /// Link-local address
    #[arg(long)]
    pub(crate) link_local_ip: Vec<String>,
    /// Network by name or id
    pub(crate) network: String,
    /// Container by name or id
    pub(crate) container: String,
}

#[derive(Args, Debug)]
pub(crate) struct Disconnect {
    /// Even when the container is in a bad state
    #[arg(short, long)]
    pub(crate) force: bool,
    /// Network by name or id
    pub(crate) network: String,
    /// Container by name or id
    pub(crate) container: String,
}

#[derive(Subcommand, Debug)]
pub(crate) enum Volume {
    /// Give up the data of volumes, so that their tasks start with empty ones
    Abandon(VolumeAbandon),
    /// Write a volume's content to a compressed tar
    Backup(VolumeBackup),
    /// Create a volume
    Create(VolumeCreate),
    /// Show everything known of volumes
    Inspect(InspectFlags),
    /// List volumes
    #[command(visible_alias = "list")]
    Ls(VolumeList),
    /// Move a volume, with the tasks that use it, to another node
    Move(VolumeMove),
    /// Remove unused volumes
    Prune(PruneFlags),
    /// Make a tar the content of a volume
    Restore(VolumeRestore),
    /// Remove volumes
    #[command(visible_alias = "remove")]
    Rm(RemoveFlags),
    /// Change a volume of the cluster (not supported)
    Update(VolumeUpdate),
    /// Make a node's copy of a volume the one that services use
    Use(VolumeUse),
}

#[derive(Args, Debug)]
pub(crate) struct VolumeList {
    #[command(flatten)]
    pub(crate) list: ListFlags,
    /// The named volumes on the disks of all nodes
    #[arg(long, conflicts_with = "filter")]
    pub(crate) swarm: bool,
}

#[derive(Args, Debug)]
pub(crate) struct VolumeBackup {
    /// Run this in a container that uses the volume first, instead of pausing those that do
    #[arg(long, default_value = "")]
    pub(crate) command: String,
    /// Node that has it (default: the one with the current copy)
    #[arg(long)]
    pub(crate) node: Option<String>,
    /// Name of the volume
    pub(crate) volume: String,
    /// File to write, or - for standard output
    pub(crate) file: String,
}

#[derive(Args, Debug)]
pub(crate) struct VolumeRestore {
    /// Replace the content of a volume that is not empty; the old content is kept as another volume
    #[arg(short, long)]
    pub(crate) force: bool,
    /// Node that is to have it (default: the one with the current copy, else this one)
    #[arg(long)]
    pub(crate) node: Option<String>,
    /// Node of the lost volume that it replaces, if replicas each have one of that name
    #[arg(long)]
    pub(crate) from: Option<String>,
    /// Name of the volume
    pub(crate) volume: String,
    /// Tar to read, compressed or not, or - for standard input
    pub(crate) file: String,
}

#[derive(Args, Debug)]
pub(crate) struct VolumeMove {
    /// Do not wait for its end
    #[arg(short, long)]
    pub(crate) detach: bool,
    /// Node that has it, if several do
    #[arg(long)]
    pub(crate) from: Option<String>,
    /// Name of the volume
    pub(crate) volume: String,
    /// Node that is to have it
    pub(crate) node: String,
}

#[derive(Args, Debug)]
pub(crate) struct VolumeUse {
    /// Node of the copy that it replaces, if replicas each have a volume of that name
    #[arg(long)]
    pub(crate) from: Option<String>,
    /// Name of the volume
    pub(crate) volume: String,
    /// Node whose copy becomes current
    pub(crate) node: String,
}

#[derive(Args, Debug)]
pub(crate) struct VolumeAbandon {
    /// Node of the volume, if replicas each have one of that name
    #[arg(long)]
    pub(crate) from: Option<String>,
    /// Names of the volumes
    #[arg(required = true, value_name = "VOLUME")]
    pub(crate) volumes: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct VolumeUpdate {
    /// active, pause or drain
    #[arg(long)]
    pub(crate) availability: Option<String>,
    /// Volume of the cluster
    pub(crate) name: String,
}

#[derive(Args, Debug)]
pub(crate) struct VolumeCreate {
    /// Driver
    #[arg(short, long, default_value = "local")]
    pub(crate) driver: String,
    /// Set a label
    #[arg(long)]
    pub(crate) label: Vec<String>,
    /// Driver option
    #[arg(short, long)]
    pub(crate) opt: Vec<String>,
    /// Name; empty lets the daemon choose
    #[arg(default_value = "")]
    pub(crate) name: String,
}
