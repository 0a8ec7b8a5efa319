//! Verbs on services.

use super::service_settings::{Common, Convergence};
use super::service_update::Update;
use super::swarm::PrettyInspect;
use super::words::one_of;
use super::{ListFlags, Names};
use clap::{Args, Subcommand};

#[derive(Subcommand, Debug)]
pub(crate) enum Service {
    /// Back up a service's volumes now, as its --backup flags say
    Backup(Backup),
    /// Create a service
    Create(Box<Create>),
    /// Show everything known of services
    Inspect(PrettyInspect),
    /// Show the logs of a service or a task
    Logs(Logs),
    /// List services
    #[command(visible_alias = "list")]
    Ls(ListFlags),
    /// List the tasks of services
    Ps(Ps),
    /// Even out where the tasks of services run
    Rebalance(Rebalance),
    /// Replace every task of services, as many at a time as their updates do
    Restart(Services),
    /// Remove services
    #[command(visible_alias = "remove")]
    Rm(Names),
    /// Undo the last update of a service
    Rollback(Rollback),
    /// Run a job now
    Run(Rollback),
    /// List the last runs of a scheduled job
    Runs(Runs),
    /// Change how many replicas services have (SERVICE=REPLICAS ...)
    Scale(Scale),
    /// Give stopped services the replicas they had
    Start(Services),
    /// Stop all tasks of services and keep everything else, until they are started again
    Stop(Services),
    /// Change a service
    Update(Box<Update>),
    /// Say what a service or task waits for
    Why(WhyFlags),
}

#[derive(Args, Debug)]
pub(crate) struct Rebalance {
    /// All services, and the whole load of the nodes
    #[arg(long)]
    pub(crate) all: bool,
    /// Only say what would be moved
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Services by name or id
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct Backup {
    /// A service's name or id
    pub(crate) service: String,
}

#[derive(Args, Debug)]
pub(crate) struct WhyFlags {
    /// "json" instead of text for people
    #[arg(long, default_value = "", value_parser = ["", "json"])]
    pub(crate) format: String,
    /// A service's or a task's name or id
    pub(crate) name: String,
}

#[derive(Args, Debug)]
pub(crate) struct Create {
    #[command(flatten)]
    pub(crate) convergence: Convergence,
    /// Name of the service
    #[arg(long, default_value = "")]
    pub(crate) name: String,
    /// So many tasks, or one a node; those of jobs run to their end
    #[arg(long, default_value = "replicated", value_parser = one_of(&["replicated", "global", "replicated-job", "global-job"]))]
    pub(crate) mode: String,
    /// Number of tasks
    #[arg(long)]
    pub(crate) replicas: Option<u64>,
    /// Tasks of a job at a time
    #[arg(long)]
    pub(crate) max_concurrent: Option<u64>,
    /// Set a label of the service
    #[arg(short, long)]
    pub(crate) label: Vec<String>,
    /// Set a label of its containers
    #[arg(long)]
    pub(crate) container_label: Vec<String>,
    /// Set an environment variable
    #[arg(short, long)]
    pub(crate) env: Vec<String>,
    /// Read environment variables from a file
    #[arg(long)]
    pub(crate) env_file: Vec<String>,
    /// Where tasks may run (node.labels.x==y, repeatable)
    #[arg(long)]
    pub(crate) constraint: Vec<String>,
    /// Spread over a label (spread=node.labels.x, repeatable)
    #[arg(long)]
    pub(crate) placement_pref: Vec<String>,
    /// Reserve resources that nodes declare (kind=count, repeatable)
    #[arg(long)]
    pub(crate) generic_resource: Vec<String>,
    /// Attach to a network (repeatable)
    #[arg(long)]
    pub(crate) network: Vec<String>,
    /// Publish a port (published:target[/protocol], published=..,target=..,mode=.., or host[/path]:target/https)
    #[arg(short, long)]
    pub(crate) publish: Vec<String>,
    /// Mount (type=..,source=..,target=..)
    #[arg(long)]
    pub(crate) mount: Vec<String>,
    /// Give it a secret (name or source=..,target=..,mode=..)
    #[arg(long)]
    pub(crate) secret: Vec<String>,
    /// Give it a config (name or source=..,target=..,mode=..)
    #[arg(long)]
    pub(crate) config: Vec<String>,
    /// Add a line to /etc/hosts (name:ip)
    #[arg(long)]
    pub(crate) host: Vec<String>,
    /// DNS server
    #[arg(long)]
    pub(crate) dns: Vec<String>,
    /// DNS option
    #[arg(long)]
    pub(crate) dns_option: Vec<String>,
    /// DNS search domain
    #[arg(long)]
    pub(crate) dns_search: Vec<String>,
    /// Additional groups
    #[arg(long)]
    pub(crate) group: Vec<String>,
    /// Add a capability
    #[arg(long)]
    pub(crate) cap_add: Vec<String>,
    /// Drop a capability
    #[arg(long)]
    pub(crate) cap_drop: Vec<String>,
    /// Kernel setting of its namespaces
    #[arg(long)]
    pub(crate) sysctl: Vec<String>,
    /// Limit of the process (name=soft[:hard])
    #[arg(long)]
    pub(crate) ulimit: Vec<String>,
    /// Do not look the image's digest up in its registry
    #[arg(long)]
    pub(crate) no_resolve_image: bool,
    /// Send registry credentials to the nodes
    #[arg(long)]
    pub(crate) with_registry_auth: bool,
    #[command(flatten)]
    pub(crate) common: Common,
    /// Image, command and its arguments
    #[arg(required = true, trailing_var_arg = true, value_names = ["IMAGE", "COMMAND"])]
    pub(crate) words: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct Logs {
    /// Show what the log driver keeps with each line (labels, variables)
    #[arg(long)]
    pub(crate) details: bool,
    /// Go on as lines are written
    #[arg(short, long)]
    pub(crate) follow: bool,
    /// Only since (a time, or a span such as 10m)
    #[arg(long, default_value = "")]
    pub(crate) since: String,
    /// Last lines only, or "all"
    #[arg(short = 'n', long, default_value = "all")]
    pub(crate) tail: String,
    /// Show times
    #[arg(short, long)]
    pub(crate) timestamps: bool,
    /// Do not say which task wrote a line
    #[arg(long)]
    pub(crate) raw: bool,
    /// Ids instead of the names of service and node
    #[arg(long)]
    pub(crate) no_resolve: bool,
    /// Without the task's id
    #[arg(long)]
    pub(crate) no_task_ids: bool,
    /// Whole ids
    #[arg(long)]
    pub(crate) no_trunc: bool,
    /// A service's or a task's name or id
    pub(crate) name: String,
}

#[derive(Args, Debug)]
pub(crate) struct Ps {
    #[command(flatten)]
    pub(crate) list: ListFlags,
    /// Ids instead of names
    #[arg(long)]
    pub(crate) no_resolve: bool,
    /// Services by name or id
    #[arg(required = true, value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct Rollback {
    #[command(flatten)]
    pub(crate) convergence: Convergence,
    /// Service by name or id
    pub(crate) service: String,
}

#[derive(Args, Debug)]
pub(crate) struct Runs {
    /// "table", "json", or a Go template
    #[arg(long, default_value = "")]
    pub(crate) format: String,
    /// Show the output of the run with this number instead
    #[arg(long, value_name = "RUN")]
    pub(crate) logs: Option<u64>,
    /// Service by name or id
    pub(crate) service: String,
}

#[derive(Args, Debug)]
pub(crate) struct Scale {
    /// Do not wait for the tasks
    #[arg(short, long)]
    pub(crate) detach: bool,
    /// Services, each with the number of its tasks
    #[arg(required = true, value_name = "SERVICE=REPLICAS")]
    pub(crate) targets: Vec<String>,
}

/// Services to stop, start or restart.
#[derive(Args, Debug)]
pub(crate) struct Services {
    #[command(flatten)]
    pub(crate) convergence: Convergence,
    /// Services by name or id
    #[arg(required = true, value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}
