//! Flags of the `service` subcommands.

use super::backup_remedies::BackupRemedyFlags;
use super::choice_parser::one_of;
use super::service_settings::{CommonServiceFlags, ProgressTimeoutFlag, WaitForTasksFlags};
use super::service_update::ServiceUpdateFlags;
use super::swarm::PrettyInspectFlags;
use super::volume::RepositorySecretFlags;
use super::{ListFlags, ObjectNamesFlags};
use clap::{Args, Subcommand};

#[derive(Subcommand, Debug)]
pub(crate) enum ServiceCommand {
    /// Show the requests to a service's HTTPS routes, as JSON lines
    AccessLog(AccessLogFlags),
    /// Back up a service's volumes now, using its --backup settings
    Backup(BackupFlags),
    /// List the backups in a service's restic repository
    Backups(BackupListFlags),
    /// Create a service
    Create(Box<ServiceCreateFlags>),
    /// Show detailed information about services
    Inspect(PrettyInspectFlags),
    /// Show the logs of a service or a task
    Logs(LogsFlags),
    /// List services
    #[command(visible_alias = "list")]
    Ls(ListFlags),
    /// List the tasks of services
    Ps(PsFlags),
    /// Spread the tasks of services evenly across the nodes
    Rebalance(RebalanceFlags),
    /// Replace all tasks of services, following their update parallelism
    Restart(ServiceNamesFlags),
    /// Stop a service, restore all volumes of a backup in its repository, and start it again
    Restore(RestoreFlags),
    /// Remove services
    #[command(visible_alias = "remove")]
    Rm(ObjectNamesFlags),
    /// Undo the last update of a service
    Rollback(ServiceNameAndWaitFlags),
    /// Run a job now
    Run(ServiceNameAndWaitFlags),
    /// List the last runs of a scheduled job
    Runs(JobRunsFlags),
    /// Change how many replicas services have (SERVICE=REPLICAS ...)
    Scale(ScaleFlags),
    /// Start stopped services with their previous number of replicas
    Start(ServiceNamesFlags),
    /// Stop all tasks of services, keeping the services until they are started again
    Stop(ServiceNamesFlags),
    /// Change a service
    Update(Box<ServiceUpdateFlags>),
    /// Wait until the tasks of services run, and fail if their last update has failed
    Wait(ServiceWaitFlags),
    /// Explain what a service or task is waiting for
    Why(ExplainServiceFlags),
}

#[derive(Args, Debug)]
pub(crate) struct RestoreFlags {
    /// Restore the volumes on this node, for example because their own is lost
    #[arg(long)]
    pub(crate) node: Option<String>,
    #[command(flatten)]
    pub(crate) timeout: ProgressTimeoutFlag,
    /// Name or ID of the service
    pub(crate) service: String,
    /// An ID that skep service backups lists, a time, or latest
    pub(crate) backup: String,
}

#[derive(Args, Debug)]
pub(crate) struct ServiceWaitFlags {
    /// Suppress progress output
    #[arg(short, long)]
    pub(crate) quiet: bool,
    #[command(flatten)]
    pub(crate) timeout: ProgressTimeoutFlag,
    /// Services by name or id
    #[arg(required = true, value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct RebalanceFlags {
    /// Rebalance all services, and also even out the total load across the nodes
    #[arg(long)]
    pub(crate) all: bool,
    /// Only print what would be moved
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Services by name or id
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct AccessLogFlags {
    /// Follow the log output
    #[arg(short, long)]
    pub(crate) follow: bool,
    /// Show requests since a timestamp, or a duration such as 10m
    #[arg(long, default_value = "")]
    pub(crate) since: String,
    /// Number of lines to show from the end of the log, or "all"
    #[arg(short = 'n', long, default_value = "all")]
    pub(crate) tail: String,
    /// A service's name or id
    pub(crate) service: String,
}

#[derive(Args, Debug)]
pub(crate) struct BackupFlags {
    #[command(flatten)]
    pub(crate) remedies: BackupRemedyFlags,
    /// A service's name or id
    pub(crate) service: String,
}

#[derive(Args, Debug)]
pub(crate) struct BackupListFlags {
    /// Read all backups back and verify them first
    #[arg(long)]
    pub(crate) check: bool,
    /// Output format: "json", or a Go template
    #[arg(long, default_value = "")]
    pub(crate) format: String,
    /// Node that has the repository's directory (default: the nodes of the service's volumes, or else this node)
    #[arg(long)]
    pub(crate) node: Option<String>,
    /// Show only IDs
    #[arg(short, long)]
    pub(crate) quiet: bool,
    #[command(flatten)]
    pub(crate) secrets: RepositorySecretFlags,
    /// A service's name or id, or the directory or URL of a repository
    pub(crate) service: String,
}

#[derive(Args, Debug)]
pub(crate) struct ExplainServiceFlags {
    /// Output format: "json" instead of text
    #[arg(long, default_value = "", value_parser = ["", "json"])]
    pub(crate) format: String,
    /// A service's or a task's name or id
    pub(crate) name: String,
}

#[derive(Args, Debug)]
pub(crate) struct ServiceCreateFlags {
    #[command(flatten)]
    pub(crate) convergence: WaitForTasksFlags,
    /// Name of the service
    #[arg(long, default_value = "")]
    pub(crate) name: String,
    /// Service mode: a fixed number of tasks (replicated) or one per node (global); job tasks run to completion
    #[arg(long, default_value = "replicated", value_parser = one_of(&["replicated", "global", "replicated-job", "global-job"]))]
    pub(crate) mode: String,
    /// Number of tasks
    #[arg(long)]
    pub(crate) replicas: Option<u64>,
    /// Maximum number of a job's tasks that run concurrently
    #[arg(long)]
    pub(crate) max_concurrent: Option<u64>,
    /// Set a label of the service
    #[arg(short, long)]
    pub(crate) label: Vec<String>,
    /// Set a label on the service's containers
    #[arg(long)]
    pub(crate) container_label: Vec<String>,
    /// Set an environment variable
    #[arg(short, long)]
    pub(crate) env: Vec<String>,
    /// Read environment variables from a file
    #[arg(long)]
    pub(crate) env_file: Vec<String>,
    /// Placement constraint (node.labels.x==y, repeatable)
    #[arg(long)]
    pub(crate) constraint: Vec<String>,
    /// Spread tasks over the values of a label (spread=node.labels.x, repeatable)
    #[arg(long)]
    pub(crate) placement_pref: Vec<String>,
    /// Reserve generic resources that nodes advertise (kind=count, repeatable)
    #[arg(long)]
    pub(crate) generic_resource: Vec<String>,
    /// Attach to a network (repeatable)
    #[arg(long)]
    pub(crate) network: Vec<String>,
    /// Publish a port (published:target[/protocol], published=..,target=..,mode=.., or host[/path]:target/https)
    #[arg(short, long)]
    pub(crate) publish: Vec<String>,
    /// Add a mount (type=..,source=..,target=..)
    #[arg(long)]
    pub(crate) mount: Vec<String>,
    /// Expose a secret to the service (name or source=..,target=..,mode=..)
    #[arg(long)]
    pub(crate) secret: Vec<String>,
    /// Expose a config to the service (name or source=..,target=..,mode=..)
    #[arg(long)]
    pub(crate) config: Vec<String>,
    /// Add a line to /etc/hosts (name:ip)
    #[arg(long)]
    pub(crate) host: Vec<String>,
    /// Use this DNS server
    #[arg(long)]
    pub(crate) dns: Vec<String>,
    /// Set a DNS resolver option
    #[arg(long)]
    pub(crate) dns_option: Vec<String>,
    /// DNS search domain
    #[arg(long)]
    pub(crate) dns_search: Vec<String>,
    /// Additional groups for the containers' process
    #[arg(long)]
    pub(crate) group: Vec<String>,
    /// Add a capability
    #[arg(long)]
    pub(crate) cap_add: Vec<String>,
    /// Drop a capability
    #[arg(long)]
    pub(crate) cap_drop: Vec<String>,
    /// Set a namespaced kernel parameter
    #[arg(long)]
    pub(crate) sysctl: Vec<String>,
    /// Set a ulimit (name=soft[:hard])
    #[arg(long)]
    pub(crate) ulimit: Vec<String>,
    /// Do not query the registry for the image's digest
    #[arg(long)]
    pub(crate) no_resolve_image: bool,
    /// Send registry credentials to the nodes
    #[arg(long)]
    pub(crate) with_registry_auth: bool,
    #[command(flatten)]
    pub(crate) common: CommonServiceFlags,
    /// Image, command and its arguments
    #[arg(required = true, trailing_var_arg = true, value_names = ["IMAGE", "COMMAND"])]
    pub(crate) words: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct LogsFlags {
    /// Show the extra attributes of each line (labels, environment variables)
    #[arg(long)]
    pub(crate) details: bool,
    /// Follow the log output
    #[arg(short, long)]
    pub(crate) follow: bool,
    /// Show logs since a timestamp, or a duration such as 10m or 2d, also of ended tasks
    #[arg(long, default_value = "")]
    pub(crate) since: String,
    /// Show logs before a timestamp, or a duration such as 10m or 2d, also of ended tasks
    #[arg(long, default_value = "")]
    pub(crate) until: String,
    /// Show only the lines that match one of these regular expressions, also of ended tasks
    #[arg(long, value_name = "PATTERN", allow_hyphen_values = true)]
    pub(crate) grep: Vec<String>,
    /// Number of lines to show from the end of the logs, or "all"
    #[arg(short = 'n', long, default_value = "all")]
    pub(crate) tail: String,
    /// Show timestamps
    #[arg(short, long)]
    pub(crate) timestamps: bool,
    /// Do not prefix lines with the task name
    #[arg(long)]
    pub(crate) raw: bool,
    /// Show IDs instead of service and node names
    #[arg(long)]
    pub(crate) no_resolve: bool,
    /// Do not include task IDs in the output
    #[arg(long)]
    pub(crate) no_task_ids: bool,
    /// Do not truncate IDs
    #[arg(long)]
    pub(crate) no_trunc: bool,
    /// A service's or a task's name or id
    pub(crate) name: String,
}

#[derive(Args, Debug)]
pub(crate) struct PsFlags {
    #[command(flatten)]
    pub(crate) list: ListFlags,
    /// Show IDs instead of names
    #[arg(long)]
    pub(crate) no_resolve: bool,
    /// Services by name or id
    #[arg(required = true, value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct ServiceNameAndWaitFlags {
    #[command(flatten)]
    pub(crate) convergence: WaitForTasksFlags,
    /// Service by name or id
    pub(crate) service: String,
}

#[derive(Args, Debug)]
pub(crate) struct JobRunsFlags {
    /// Output format: "table", "json" or a Go template
    #[arg(long, default_value = "")]
    pub(crate) format: String,
    /// Show the output of the run with this number instead of the list
    #[arg(long, value_name = "RUN")]
    pub(crate) logs: Option<u64>,
    /// Service by name or id
    pub(crate) service: String,
}

#[derive(Args, Debug)]
pub(crate) struct ScaleFlags {
    /// Do not wait for the service to converge
    #[arg(short, long)]
    pub(crate) detach: bool,
    #[command(flatten)]
    pub(crate) timeout: ProgressTimeoutFlag,
    /// Services to scale, each with its number of replicas
    #[arg(required = true, value_name = "SERVICE=REPLICAS")]
    pub(crate) targets: Vec<String>,
}

/// Services to stop, start or restart.
#[derive(Args, Debug)]
pub(crate) struct ServiceNamesFlags {
    #[command(flatten)]
    pub(crate) convergence: WaitForTasksFlags,
    /// Wait for each service before the next; those joined by commas go together, and a restart ends at a failure
    #[arg(long, conflicts_with = "detach")]
    pub(crate) in_order: bool,
    /// Services by name or id
    #[arg(required = true, value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}
