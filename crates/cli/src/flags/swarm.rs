//! Flags of the `swarm`, `node`, `secret` and `config` subcommands.

use super::backup_remedies::BackupRemedyFlags;
use super::choice_parser::one_of;
use super::swarm_backup_plan::SwarmBackupPlanFlags;
use super::{ListFlags, RemoveFlags};
use clap::{Args, Subcommand};
use std::path::PathBuf;

#[derive(Subcommand, Debug)]
pub(crate) enum SwarmCommand {
    /// Change this node's address, or the manager address that it connects to
    Address(ChangeAddressFlags),
    /// Write an encrypted backup of the swarm's state to a file, or to the swarm's repository
    Backup(BackupFlags),
    /// Show the swarm's root certificate, or replace it
    Ca(CaFlags),
    /// Import a running Docker swarm: networks, configs, secrets, services and node labels
    Import(ImportFlags),
    /// Start a new swarm
    Init(Box<InitFlags>),
    /// Join a swarm
    Join(JoinFlags),
    /// Show and rotate join tokens
    JoinToken(JoinTokenFlags),
    /// Leave the swarm
    Leave(LeaveFlags),
    /// Restore a swarm from a backup, with this node as its only manager
    Restore(RestoreFlags),
    /// Unlock this node's manager
    Unlock,
    /// Show and rotate the key that unlocks managers
    UnlockKey(UnlockKeyFlags),
    /// Change settings of the swarm
    Update(Box<SwarmUpdateFlags>),
}

#[derive(Args, Debug)]
pub(crate) struct BackupFlags {
    /// File with the passphrase; without it, the swarm's unlock key is used if there is one
    #[arg(long, requires = "file")]
    pub(crate) passphrase_file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) remedies: BackupRemedyFlags,
    /// Resume all backup plans after a swarm restore, because this swarm replaces the original
    #[arg(long, conflicts_with = "BackupRemedyFlags")]
    pub(crate) resume: bool,
    /// File to write, or - for standard output; without it, the plan of swarm update --backup runs now
    #[arg(conflicts_with_all = ["resume", "BackupRemedyFlags"])]
    pub(crate) file: Option<PathBuf>,
}

#[derive(Args, Debug)]
pub(crate) struct ChangeAddressFlags {
    /// Address or interface advertised to other nodes (format: ADDRESS|INTERFACE[:PORT])
    #[arg(long, required_unless_present_any = ["data_path_addr", "manager"])]
    pub(crate) advertise_addr: Option<String>,
    /// Address or interface for traffic between containers
    #[arg(long)]
    pub(crate) data_path_addr: Option<String>,
    /// New address of a manager, for when this node can no longer reach any manager (format: HOST[:PORT])
    #[arg(long)]
    pub(crate) manager: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct ImportFlags {
    /// Do not prompt for confirmation
    #[arg(short, long)]
    pub(crate) yes: bool,
    /// Only print what would be created and what cannot be imported
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Image for the temporary task that reads Docker's secrets; must contain 'sleep' and 'cat'
    #[arg(long, default_value = "busybox", value_name = "IMAGE")]
    pub(crate) reader_image: String,
    /// Send registry credentials to the nodes
    #[arg(long)]
    pub(crate) with_registry_auth: bool,
    /// Socket of a Docker manager: a path, tcp://address:port or ssh://user@host
    pub(crate) socket: String,
}

#[derive(Args, Debug)]
pub(crate) struct RestoreFlags {
    /// File with the passphrase or unlock key of the backup
    #[arg(long)]
    pub(crate) passphrase_file: Option<PathBuf>,
    /// Address advertised to other nodes
    #[arg(long, default_value = "")]
    pub(crate) advertise_addr: String,
    /// Address to listen on
    #[arg(long, default_value = "0.0.0.0:2377")]
    pub(crate) listen_addr: String,
    /// Address or interface for traffic between containers
    #[arg(long, default_value = "")]
    pub(crate) data_path_addr: String,
    /// Restore this backup of the swarm's repository: latest, an ID, or the newest one up to a date or time (UTC)
    #[arg(long)]
    pub(crate) backup: Option<String>,
    /// File with the access keys of the repository's bucket
    #[arg(long, requires = "backup")]
    pub(crate) bucket_keys_file: Option<PathBuf>,
    /// File to read, or - for standard input; with --backup, the directory or URL of the repository
    pub(crate) file: PathBuf,
}

#[derive(Args, Debug)]
pub(crate) struct CaFlags {
    /// Rotate the root certificate; a new one is generated unless you provide one
    #[arg(long)]
    pub(crate) rotate: bool,
    /// File with the root certificate to use from now on (PEM)
    #[arg(long)]
    pub(crate) ca_cert: Option<PathBuf>,
    /// File with the private key of the new root certificate (PEM)
    #[arg(long)]
    pub(crate) ca_key: Option<PathBuf>,
    /// Validity period of node certificates
    #[arg(long)]
    pub(crate) cert_expiry: Option<String>,
    /// External certificate signing endpoint (protocol=cfssl,url=https://host/sign[,cacert=FILE])
    #[arg(long)]
    pub(crate) external_ca: Vec<String>,
    /// Do not wait for the rotation to reach every node
    #[arg(short, long)]
    pub(crate) detach: bool,
    /// Suppress progress output
    #[arg(short, long)]
    pub(crate) quiet: bool,
}

#[derive(Args, Debug)]
pub(crate) struct UnlockKeyFlags {
    /// Generate a new unlock key, invalidating the old one
    #[arg(long)]
    pub(crate) rotate: bool,
    /// Only print the key
    #[arg(short, long)]
    pub(crate) quiet: bool,
}

#[derive(Args, Debug)]
pub(crate) struct InitFlags {
    /// Address advertised to other nodes (address or interface[:port])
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
    /// Address pools for overlay networks (CIDR, comma-separated or repeated)
    #[arg(long, value_delimiter = ',')]
    pub(crate) default_addr_pool: Vec<String>,
    /// Prefix length of each subnet taken from the pools
    #[arg(long, default_value_t = 24)]
    pub(crate) default_addr_pool_mask_length: u8,
    /// Whether the node accepts new tasks; drain also moves its existing tasks away
    #[arg(long, default_value = "active", value_parser = one_of(&["active", "pause", "drain"]))]
    pub(crate) availability: String,
    /// Force a new single-manager cluster from this node's current state
    #[arg(long)]
    pub(crate) force_new_cluster: bool,
    /// Require an unlock key to start a manager after a restart
    #[arg(long)]
    pub(crate) autolock: bool,
    #[command(flatten)]
    pub(crate) settings: SwarmSettingsFlags,
}

/// Flags that `init` and `update` share.
#[derive(Args, Debug)]
pub(crate) struct SwarmSettingsFlags {
    /// Whether traffic between nodes uses WireGuard (a new swarm: preferred)
    #[arg(long, value_parser = ["required", "preferred", "off"])]
    pub(crate) encryption: Option<String>,
    /// Validity period of node certificates
    #[arg(long)]
    pub(crate) cert_expiry: Option<String>,
    /// Interval between node heartbeats
    #[arg(long)]
    pub(crate) dispatcher_heartbeat: Option<String>,
    /// Number of old Raft snapshots to keep
    #[arg(long)]
    pub(crate) max_snapshots: Option<u64>,
    /// Number of log entries between Raft snapshots
    #[arg(long)]
    pub(crate) snapshot_interval: Option<u64>,
    /// Number of old tasks to keep per slot
    #[arg(long)]
    pub(crate) task_history_limit: Option<i64>,
    /// External certificate signing endpoint (protocol=cfssl,url=https://host/sign[,cacert=FILE])
    #[arg(long)]
    pub(crate) external_ca: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct JoinFlags {
    /// Join token, which determines whether the node becomes a worker or a manager
    #[arg(long)]
    pub(crate) token: String,
    /// Address advertised to other nodes
    #[arg(long, default_value = "")]
    pub(crate) advertise_addr: String,
    /// Address to listen on
    #[arg(long, default_value = "0.0.0.0:2377")]
    pub(crate) listen_addr: String,
    /// Address or interface for traffic between containers
    #[arg(long, default_value = "")]
    pub(crate) data_path_addr: String,
    /// Whether the node accepts new tasks; drain also moves its existing tasks away
    #[arg(long, default_value = "active", value_parser = one_of(&["active", "pause", "drain"]))]
    pub(crate) availability: String,
    /// A manager's address
    pub(crate) remote: String,
}

#[derive(Args, Debug)]
pub(crate) struct JoinTokenFlags {
    /// Generate a new join token, invalidating the old one
    #[arg(long)]
    pub(crate) rotate: bool,
    /// Only print the token
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Role that the token is for: worker or manager
    #[arg(value_parser = ["worker", "manager"])]
    pub(crate) role: String,
}

#[derive(Args, Debug)]
pub(crate) struct LeaveFlags {
    /// Leave even if this node is a manager
    #[arg(short, long)]
    pub(crate) force: bool,
}

#[derive(Args, Debug)]
pub(crate) struct SwarmUpdateFlags {
    /// Whether managers are locked after a restart
    #[arg(long)]
    pub(crate) autolock: Option<bool>,
    /// Secret with the certificate for clients that name no host, and for hosts without one
    #[arg(long)]
    pub(crate) https_default_secret: Option<String>,
    /// Domain below which the routes of forks get their names, such as preview.example.com
    #[arg(long, value_name = "DOMAIN")]
    pub(crate) fork_domain: Option<String>,
    /// Addresses and ranges of the trusted CDNs and load balancers (repeatable; replaces the list)
    #[arg(long)]
    pub(crate) https_fronts: Vec<String>,
    /// Constraint that selects the nodes which serve HTTPS routes and hold their keys (default: all nodes)
    #[arg(long)]
    pub(crate) https_ingress: Option<String>,
    /// Have every node replace its WireGuard key
    #[arg(long)]
    pub(crate) rotate_link_keys: bool,
    #[command(flatten)]
    pub(crate) backups: SwarmBackupPlanFlags,
    #[command(flatten)]
    pub(crate) settings: SwarmSettingsFlags,
}

#[derive(Subcommand, Debug)]
pub(crate) enum NodeCommand {
    /// Install skep on servers over SSH, and create or extend a swarm with them
    Add(NodeAddFlags),
    /// Demote managers to workers
    Demote(super::ObjectNamesFlags),
    /// Show detailed information about nodes
    Inspect(PrettyInspectFlags),
    /// List nodes
    #[command(visible_alias = "list")]
    Ls(ListFlags),
    /// Test the swarm's ports between this host and others, for `node add`
    #[command(hide = true)]
    ProbePorts,
    /// Promote workers to managers
    Promote(super::ObjectNamesFlags),
    /// List the tasks of nodes
    Ps(NodePsFlags),
    /// Remove nodes from the swarm
    #[command(visible_alias = "remove")]
    Rm(RemoveFlags),
    /// Change a node
    Update(NodeUpdateFlags),
    /// Upgrade skep on the swarm's servers over SSH, one at a time
    Upgrade(NodeUpgradeFlags),
}

#[derive(Args, Debug)]
pub(crate) struct NodeAddFlags {
    /// Context of the swarm; a new name creates a new swarm (default: the current context, or else "swarm")
    #[arg(long, value_name = "CONTEXT")]
    pub(crate) name: Option<String>,
    /// Promote servers until the swarm has this many managers, if it has enough nodes
    #[arg(long, default_value = "3", value_parser = clap::value_parser!(u8).range(1..=7))]
    pub(crate) managers: u8,
    /// Interface over which the servers reach each other, such as eth1; an IP address if there is only one HOST
    #[arg(long, value_name = "INTERFACE")]
    pub(crate) advertise_addr: Option<String>,
    /// Add a server even if the doctor finds problems on it
    #[arg(long)]
    pub(crate) ignore_doctor: bool,
    #[command(flatten)]
    pub(crate) release: ReleaseFlags,
    /// Servers as [USER@]HOST[:PORT]; the user must be root or have sudo without a password
    #[arg(required = true, value_name = "HOST")]
    pub(crate) hosts: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct NodeUpgradeFlags {
    /// Install even on servers that run the same or a newer version
    #[arg(long)]
    pub(crate) force: bool,
    #[command(flatten)]
    pub(crate) release: ReleaseFlags,
    /// Servers as [USER@]HOST[:PORT] (default: all servers of the current context)
    #[arg(value_name = "HOST")]
    pub(crate) hosts: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct ReleaseFlags {
    /// Directory or https:// URL with the release files and their SHA256SUMS (default: send this program)
    #[arg(long = "release", env = "SKEP_RELEASE", value_name = "DIRECTORY|URL")]
    pub(crate) location: Option<String>,
    /// Public key of minisign, or its file, with which the release's checksums must be signed
    #[arg(long = "release-key", env = "SKEP_RELEASE_KEY", value_name = "KEY|FILE")]
    pub(crate) key: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct PrettyInspectFlags {
    /// Output format: a Go template or "json"
    #[arg(short, long, default_value = "")]
    pub(crate) format: String,
    /// Print in a human-readable format
    #[arg(long)]
    pub(crate) pretty: bool,
    /// Names or ids
    #[arg(required = true, value_name = "NAME")]
    pub(crate) names: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct NodePsFlags {
    /// Show IDs instead of names
    #[arg(long)]
    pub(crate) no_resolve: bool,
    #[command(flatten)]
    pub(crate) list: ListFlags,
    /// Nodes whose tasks to list (default: this node)
    pub(crate) nodes: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct NodeUpdateFlags {
    /// Whether the node accepts new tasks; drain also moves its existing tasks away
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
pub(crate) enum SecretCommand {
    /// Create a secret from a file or standard input
    Create(SecretOrConfigCreateFlags),
    /// Show detailed information about secrets (never their content)
    Inspect(PrettyInspectFlags),
    /// List secrets
    #[command(visible_alias = "list")]
    Ls(ListFlags),
    /// Remove secrets
    #[command(visible_alias = "remove")]
    Rm(super::ObjectNamesFlags),
    /// Update a secret's content; services that use it are restarted one by one
    Update(SecretOrConfigUpdateFlags),
}

#[derive(Subcommand, Debug)]
pub(crate) enum ConfigCommand {
    /// Create a config from a file or standard input
    Create(SecretOrConfigCreateFlags),
    /// Show detailed information about configs
    Inspect(PrettyInspectFlags),
    /// List configs
    #[command(visible_alias = "list")]
    Ls(ListFlags),
    /// Remove configs
    #[command(visible_alias = "remove")]
    Rm(super::ObjectNamesFlags),
    /// Update a config's content; services that use it are restarted one by one
    Update(SecretOrConfigUpdateFlags),
}

#[derive(Args, Debug)]
pub(crate) struct SecretOrConfigUpdateFlags {
    /// Add or change a label
    #[arg(long)]
    pub(crate) label_add: Vec<String>,
    /// Remove a label
    #[arg(long)]
    pub(crate) label_rm: Vec<String>,
    /// Name or ID of the secret or config
    pub(crate) name: String,
    /// File with the new content, or - for standard input; without it, only labels change
    #[arg(required_unless_present_any = ["label_add", "label_rm"])]
    pub(crate) file: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct SecretOrConfigCreateFlags {
    /// Set a label
    #[arg(short, long)]
    pub(crate) label: Vec<String>,
    /// Treat the content as a template in this language (golang), expanded for each task
    #[arg(long)]
    pub(crate) template_driver: Option<String>,
    /// Driver that stores the content (secrets only)
    #[arg(short, long)]
    pub(crate) driver: Option<String>,
    /// Name of the secret or config
    pub(crate) name: String,
    /// File with the content, or - for standard input
    pub(crate) file: Option<String>,
}
