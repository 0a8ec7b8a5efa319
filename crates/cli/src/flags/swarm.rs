//! Verbs on the swarm, its nodes, secrets and configs.

use super::words::one_of;
use super::{ListFlags, RemoveFlags};
use clap::{Args, Subcommand};
use std::path::PathBuf;

#[derive(Subcommand, Debug)]
pub(crate) enum Swarm {
    /// Change this node's address, or the one at which it looks for a manager
    Address(Address),
    /// Write the whole swarm, encrypted, to a file
    Backup(Backup),
    /// Show the swarm's root certificate, or replace it
    Ca(Ca),
    /// Take over a running swarm of Docker's: networks, configs, secrets, services, nodes' labels
    Import(Import),
    /// Start a new swarm
    Init(Box<Init>),
    /// Join a swarm
    Join(Join),
    /// Show and rotate join tokens
    JoinToken(JoinToken),
    /// Leave the swarm
    Leave(Leave),
    /// Start a swarm of one manager from a backup
    Restore(Restore),
    /// Unlock this node's manager
    Unlock,
    /// Show and rotate the key that unlocks managers
    UnlockKey(UnlockKey),
    /// Change settings of the swarm
    Update(Update),
}

#[derive(Args, Debug)]
pub(crate) struct Backup {
    /// File with the passphrase; without it, the swarm's unlock key is used if there is one
    #[arg(long)]
    pub(crate) passphrase_file: Option<PathBuf>,
    /// File to write, or - for standard output
    pub(crate) file: PathBuf,
}

#[derive(Args, Debug)]
pub(crate) struct Address {
    /// Address or interface that other nodes reach this one at (format: ADDRESS|INTERFACE[:PORT])
    #[arg(long, required_unless_present_any = ["data_path_addr", "manager"])]
    pub(crate) advertise_addr: Option<String>,
    /// Address or interface for traffic between containers
    #[arg(long)]
    pub(crate) data_path_addr: Option<String>,
    /// Address of a manager, when none is left where this node knew them (format: HOST[:PORT])
    #[arg(long)]
    pub(crate) manager: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct Import {
    /// Do not ask
    #[arg(short, long)]
    pub(crate) yes: bool,
    /// Only say what would be made, and what cannot be taken
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Image with 'sleep' and 'cat', by which a task on Docker's side reads secrets
    #[arg(long, default_value = "busybox", value_name = "IMAGE")]
    pub(crate) reader_image: String,
    /// Send registry credentials to the nodes
    #[arg(long)]
    pub(crate) with_registry_auth: bool,
    /// Socket of a manager of Docker's: a path, tcp://address:port or ssh://user@host
    pub(crate) socket: String,
}

#[derive(Args, Debug)]
pub(crate) struct Restore {
    /// File with the passphrase or unlock key of the backup
    #[arg(long)]
    pub(crate) passphrase_file: Option<PathBuf>,
    /// Address other nodes reach this one at
    #[arg(long, default_value = "")]
    pub(crate) advertise_addr: String,
    /// Address to listen on
    #[arg(long, default_value = "0.0.0.0:2377")]
    pub(crate) listen_addr: String,
    /// Address or interface for traffic between containers
    #[arg(long, default_value = "")]
    pub(crate) data_path_addr: String,
    /// File to read, or - for standard input
    pub(crate) file: PathBuf,
}

#[derive(Args, Debug)]
pub(crate) struct Ca {
    /// Replace the root certificate; without a certificate of yours a new one is made
    #[arg(long)]
    pub(crate) rotate: bool,
    /// File with the root certificate to use from now on (PEM)
    #[arg(long)]
    pub(crate) ca_cert: Option<PathBuf>,
    /// File with the key of that certificate (PEM)
    #[arg(long)]
    pub(crate) ca_key: Option<PathBuf>,
    /// Validity of node certificates
    #[arg(long)]
    pub(crate) cert_expiry: Option<String>,
    /// Signing endpoint outside the swarm (protocol=cfssl,url=https://host/sign[,cacert=FILE])
    #[arg(long)]
    pub(crate) external_ca: Vec<String>,
    /// Do not wait until every node has moved
    #[arg(short, long)]
    pub(crate) detach: bool,
    /// No progress
    #[arg(short, long)]
    pub(crate) quiet: bool,
}

#[derive(Args, Debug)]
pub(crate) struct UnlockKey {
    /// Make a new key; the old one stops working
    #[arg(long)]
    pub(crate) rotate: bool,
    /// Only the key
    #[arg(short, long)]
    pub(crate) quiet: bool,
}

#[derive(Args, Debug)]
pub(crate) struct Init {
    /// Address other nodes reach this one at (address or interface[:port])
    #[arg(long, default_value = "")]
    pub(crate) advertise_addr: String,
    /// Address to listen on
    #[arg(long, default_value = "0.0.0.0:2377")]
    pub(crate) listen_addr: String,
    /// Address or interface for traffic between containers
    #[arg(long, default_value = "")]
    pub(crate) data_path_addr: String,
    /// UDP port for traffic between containers
    #[arg(long, default_value_t = 0)]
    pub(crate) data_path_port: u16,
    /// Address pools of overlay networks (CIDR, with commas between them or repeated)
    #[arg(long, value_delimiter = ',')]
    pub(crate) default_addr_pool: Vec<String>,
    /// Prefix length of each subnet
    #[arg(long, default_value_t = 24)]
    pub(crate) default_addr_pool_mask_length: u8,
    /// Whether it gets tasks; drain also takes those that it has
    #[arg(long, default_value = "active", value_parser = one_of(&["active", "pause", "drain"]))]
    pub(crate) availability: String,
    /// Make a new cluster of this node's state alone
    #[arg(long)]
    pub(crate) force_new_cluster: bool,
    /// Lock managers: their keys need an unlock key after a restart
    #[arg(long)]
    pub(crate) autolock: bool,
    #[command(flatten)]
    pub(crate) settings: Settings,
}

/// Flags that `init` and `update` share.
#[derive(Args, Debug)]
pub(crate) struct Settings {
    /// Validity of node certificates
    #[arg(long)]
    pub(crate) cert_expiry: Option<String>,
    /// Period of heartbeats
    #[arg(long)]
    pub(crate) dispatcher_heartbeat: Option<String>,
    /// Old snapshots to keep
    #[arg(long)]
    pub(crate) max_snapshots: Option<u64>,
    /// Log entries between snapshots
    #[arg(long)]
    pub(crate) snapshot_interval: Option<u64>,
    /// Old tasks to keep for each slot
    #[arg(long)]
    pub(crate) task_history_limit: Option<i64>,
    /// Signing endpoint outside the swarm (protocol=cfssl,url=https://host/sign[,cacert=FILE])
    #[arg(long)]
    pub(crate) external_ca: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct Join {
    /// Join token (it says whether the node becomes a worker or a manager)
    #[arg(long)]
    pub(crate) token: String,
    /// Address other nodes reach this one at
    #[arg(long, default_value = "")]
    pub(crate) advertise_addr: String,
    /// Address to listen on
    #[arg(long, default_value = "0.0.0.0:2377")]
    pub(crate) listen_addr: String,
    /// Address or interface for traffic between containers
    #[arg(long, default_value = "")]
    pub(crate) data_path_addr: String,
    /// Whether it gets tasks; drain also takes those that it has
    #[arg(long, default_value = "active", value_parser = one_of(&["active", "pause", "drain"]))]
    pub(crate) availability: String,
    /// A manager's address
    pub(crate) remote: String,
}

#[derive(Args, Debug)]
pub(crate) struct JoinToken {
    /// Make a new token; the old one stops working
    #[arg(long)]
    pub(crate) rotate: bool,
    /// Only the token
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// worker or manager
    #[arg(value_parser = ["worker", "manager"])]
    pub(crate) role: String,
}

#[derive(Args, Debug)]
pub(crate) struct Leave {
    /// Even when this is a manager
    #[arg(short, long)]
    pub(crate) force: bool,
}

#[derive(Args, Debug)]
pub(crate) struct Update {
    /// Whether managers are locked after a restart
    #[arg(long)]
    pub(crate) autolock: Option<bool>,
    #[command(flatten)]
    pub(crate) settings: Settings,
}

#[derive(Subcommand, Debug)]
pub(crate) enum Node {
    /// Make managers workers
    Demote(super::Names),
    /// Show everything known of nodes
    Inspect(PrettyInspect),
    /// List nodes
    #[command(visible_alias = "list")]
    Ls(ListFlags),
    /// Make workers managers
    Promote(super::Names),
    /// List the tasks of nodes
    Ps(NodePs),
    /// Remove nodes from the swarm
    #[command(visible_alias = "remove")]
    Rm(RemoveFlags),
    /// Change a node
    Update(NodeUpdate),
}

#[derive(Args, Debug)]
pub(crate) struct PrettyInspect {
    /// Go template, or "json"
    #[arg(short, long, default_value = "")]
    pub(crate) format: String,
    /// For people
    #[arg(long)]
    pub(crate) pretty: bool,
    /// Names or ids
    #[arg(required = true, value_name = "NAME")]
    pub(crate) names: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct NodePs {
    /// Ids instead of names
    #[arg(long)]
    pub(crate) no_resolve: bool,
    #[command(flatten)]
    pub(crate) list: ListFlags,
    /// Nodes; self when none is named
    pub(crate) nodes: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct NodeUpdate {
    /// Whether it gets tasks; drain also takes those that it has
    #[arg(long, value_parser = one_of(&["active", "pause", "drain"]))]
    pub(crate) availability: Option<String>,
    /// Add a label (key=value)
    #[arg(long)]
    pub(crate) label_add: Vec<String>,
    /// Remove a label
    #[arg(long)]
    pub(crate) label_rm: Vec<String>,
    /// Role of the node
    #[arg(long, value_parser = one_of(&["worker", "manager"]))]
    pub(crate) role: Option<String>,
    /// Node by host name or id
    pub(crate) node: String,
}

#[derive(Subcommand, Debug)]
pub(crate) enum Secret {
    /// Create a secret from a file or standard input
    Create(CreateFile),
    /// Show what is known of secrets (never their content)
    Inspect(PrettyInspect),
    /// List secrets
    #[command(visible_alias = "list")]
    Ls(ListFlags),
    /// Remove secrets
    #[command(visible_alias = "remove")]
    Rm(super::Names),
    /// Give a secret new content; services that use it are restarted one by one
    Update(UpdateFile),
}

#[derive(Subcommand, Debug)]
pub(crate) enum Config {
    /// Create a config from a file or standard input
    Create(CreateFile),
    /// Show everything known of configs
    Inspect(PrettyInspect),
    /// List configs
    #[command(visible_alias = "list")]
    Ls(ListFlags),
    /// Remove configs
    #[command(visible_alias = "remove")]
    Rm(super::Names),
    /// Give a config new content; services that use it are restarted one by one
    Update(UpdateFile),
}

#[derive(Args, Debug)]
pub(crate) struct UpdateFile {
    /// Add or change a label
    #[arg(long)]
    pub(crate) label_add: Vec<String>,
    /// Remove a label
    #[arg(long)]
    pub(crate) label_rm: Vec<String>,
    /// Name or id
    pub(crate) name: String,
    /// File, or - for standard input; without it only labels change
    #[arg(required_unless_present_any = ["label_add", "label_rm"])]
    pub(crate) file: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct CreateFile {
    /// Set a label
    #[arg(short, long)]
    pub(crate) label: Vec<String>,
    /// The content is a template of this language (golang), filled in for each task
    #[arg(long)]
    pub(crate) template_driver: Option<String>,
    /// Driver that keeps the content (secrets only)
    #[arg(short, long)]
    pub(crate) driver: Option<String>,
    /// Its name
    pub(crate) name: String,
    /// File, or - for standard input
    pub(crate) file: Option<String>,
}
