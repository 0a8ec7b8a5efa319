//! Flags of the `container` subcommands.

use super::container_limits::ResourceLimitFlags;
use super::container_rarely_used::RarelyUsedContainerFlags;
use super::{InspectFlags, ListFlags, ObjectNamesFlags, PruneFlags};
use clap::{Args, Subcommand};

#[derive(Subcommand, Debug)]
pub(crate) enum ContainerCommand {
    /// Attach to a running container
    Attach(AttachFlags),
    /// Create an image from a container's changes
    Commit(super::container_files::CommitFlags),
    /// Copy files between a container and the local filesystem
    Cp(super::container_files::CpFlags),
    /// Create a new container without starting it
    Create(Box<ContainerCreateFlags>),
    /// List the changes to a container's filesystem
    Diff(super::container_files::DiffFlags),
    /// Run a command in a running container
    Exec(ExecFlags),
    /// Write a container's filesystem as a tar archive
    Export(super::container_files::ExportFlags),
    /// Show detailed information about containers
    Inspect(ContainerInspectFlags),
    /// Kill running containers
    Kill(KillFlags),
    /// Show the logs of a container
    Logs(LogsFlags),
    /// List containers
    #[command(visible_aliases = ["ps", "list"])]
    Ls(PsFlags),
    /// Pause all processes of containers
    Pause(ObjectNamesFlags),
    /// List port mappings of a container
    Port(PortFlags),
    /// Remove all stopped containers
    Prune(PruneFlags),
    /// Rename a container
    Rename(RenameFlags),
    /// Restart containers
    Restart(StopFlags),
    /// Remove containers
    #[command(visible_alias = "remove")]
    Rm(RmFlags),
    /// Create and run a new container from an image
    Run(Box<RunFlags>),
    /// Start stopped containers
    Start(StartFlags),
    /// Show live resource usage of containers
    Stats(super::container_stats_and_update::StatsFlags),
    /// Stop running containers
    Stop(StopFlags),
    /// Show the processes of a container
    Top(TopFlags),
    /// Unpause all processes of containers
    Unpause(ObjectNamesFlags),
    /// Update the resource limits of containers
    Update(Box<super::container_stats_and_update::UpdateFlags>),
    /// Wait until containers stop and print their exit codes
    Wait(ObjectNamesFlags),
}

#[derive(Args, Debug)]
#[command(disable_help_flag = true)]
pub(crate) struct RunFlags {
    /// Run in the background and print the container's id
    #[arg(short, long)]
    pub(crate) detach: bool,
    /// Remove the container when it exits
    #[arg(long)]
    pub(crate) rm: bool,
    /// Key sequence for detaching from the container
    #[arg(long, default_value = "")]
    pub(crate) detach_keys: String,
    /// Forward signals to the process (default: true)
    #[arg(long, default_value_t = true)]
    pub(crate) sig_proxy: bool,
    #[command(flatten)]
    pub(crate) create: ContainerConfigFlags,
}

#[derive(Args, Debug)]
#[command(disable_help_flag = true)]
pub(crate) struct ContainerCreateFlags {
    /// Remove the container when it exits
    #[arg(long)]
    pub(crate) rm: bool,
    #[command(flatten)]
    pub(crate) create: ContainerConfigFlags,
}

/// Flags that `run` and `create` share.
#[derive(Args, Debug, Default)]
pub(crate) struct ContainerConfigFlags {
    /// Print help
    #[arg(long, action = clap::ArgAction::HelpLong)]
    pub(crate) help: Option<bool>,

    /// Keep standard input open
    #[arg(short, long)]
    pub(crate) interactive: bool,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    pub(crate) tty: bool,
    /// Attach to stdin, stdout or stderr (repeatable)
    #[arg(short, long)]
    pub(crate) attach: Vec<String>,
    /// Name of the container
    #[arg(long, default_value = "")]
    pub(crate) name: String,
    /// Set an environment variable (KEY=value, or KEY to copy it from this environment)
    #[arg(short, long)]
    pub(crate) env: Vec<String>,
    /// Read environment variables from a file
    #[arg(long)]
    pub(crate) env_file: Vec<String>,
    /// Replace the image's entrypoint
    #[arg(long)]
    pub(crate) entrypoint: Option<String>,
    /// Working directory
    #[arg(short, long, default_value = "")]
    pub(crate) workdir: String,
    /// User (name|uid[:group|gid])
    #[arg(short, long, default_value = "")]
    pub(crate) user: String,
    /// Additional groups for the container's process
    #[arg(long)]
    pub(crate) group_add: Vec<String>,
    /// Run a small init as process 1
    #[arg(long)]
    pub(crate) init: bool,
    /// Restart policy: no, always, unless-stopped or on-failure[:N]
    #[arg(long, default_value = "no")]
    pub(crate) restart: String,
    /// Signal that stops the container
    #[arg(long, default_value = "")]
    pub(crate) stop_signal: String,
    /// Seconds between the stop signal and SIGKILL
    #[arg(long)]
    pub(crate) stop_timeout: Option<i64>,
    /// Pull before creating: always, missing or never
    #[arg(long, default_value = "missing")]
    pub(crate) pull: String,
    /// Platform of the image (os/arch)
    #[arg(long, default_value = "")]
    pub(crate) platform: String,
    /// Do not show pull progress
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Write the container ID to this file
    #[arg(long)]
    pub(crate) cidfile: Option<String>,
    /// Set a label
    #[arg(short, long)]
    pub(crate) label: Vec<String>,
    /// Read labels from a file
    #[arg(long)]
    pub(crate) label_file: Vec<String>,
    /// Set an annotation
    #[arg(long)]
    pub(crate) annotation: Vec<String>,

    /// Publish a port ([[ip:]host:]container[/protocol])
    #[arg(short, long)]
    pub(crate) publish: Vec<String>,
    /// Publish all exposed ports on free host ports
    #[arg(short = 'P', long)]
    pub(crate) publish_all: bool,
    /// Expose a port
    #[arg(long)]
    pub(crate) expose: Vec<String>,
    /// Connect to a network (repeatable; name, host, none, container:NAME, or name=..,alias=..,ip=..)
    #[arg(long, visible_alias = "net")]
    pub(crate) network: Vec<String>,
    /// Add a network alias for the container
    #[arg(long, visible_alias = "net-alias")]
    pub(crate) network_alias: Vec<String>,
    /// IPv4 address of the container
    #[arg(long)]
    pub(crate) ip: Option<String>,
    /// IPv6 address of the container
    #[arg(long)]
    pub(crate) ip6: Option<String>,
    /// MAC address of the container
    #[arg(long, default_value = "")]
    pub(crate) mac_address: String,
    /// Use this DNS server
    #[arg(long)]
    pub(crate) dns: Vec<String>,
    /// Set a DNS resolver option
    #[arg(long, alias = "dns-opt")]
    pub(crate) dns_option: Vec<String>,
    /// DNS search domain
    #[arg(long)]
    pub(crate) dns_search: Vec<String>,
    /// Add a line to /etc/hosts (name:ip)
    #[arg(long)]
    pub(crate) add_host: Vec<String>,
    /// Hostname of the container
    #[arg(short = 'h', long, default_value = "")]
    pub(crate) hostname: String,
    /// NIS domain name
    #[arg(long, default_value = "")]
    pub(crate) domainname: String,

    /// Mount a volume or a host directory (source:target[:options])
    #[arg(short, long)]
    pub(crate) volume: Vec<String>,
    /// Add a mount in long form (type=..,source=..,target=..)
    #[arg(long)]
    pub(crate) mount: Vec<String>,
    /// Mount a tmpfs (target[:options])
    #[arg(long)]
    pub(crate) tmpfs: Vec<String>,
    /// Mount the volumes of another container
    #[arg(long)]
    pub(crate) volumes_from: Vec<String>,
    /// Mount the root filesystem read-only
    #[arg(long)]
    pub(crate) read_only: bool,
    /// Size of /dev/shm
    #[arg(long)]
    pub(crate) shm_size: Option<String>,

    #[command(flatten)]
    pub(crate) limits: ResourceLimitFlags,

    /// Give the container all capabilities and devices
    #[arg(long)]
    pub(crate) privileged: bool,
    /// Add a capability
    #[arg(long)]
    pub(crate) cap_add: Vec<String>,
    /// Drop a capability
    #[arg(long)]
    pub(crate) cap_drop: Vec<String>,
    /// Add a device (host[:container[:rwm]], or vendor.com/class=name)
    #[arg(long)]
    pub(crate) device: Vec<String>,
    /// Add a rule to the device cgroup (c 1:3 rwm)
    #[arg(long)]
    pub(crate) device_cgroup_rule: Vec<String>,
    /// GPUs to add: all, a number, or device=ID,...
    #[arg(long)]
    pub(crate) gpus: Vec<String>,
    /// Add a link to another container (NAME[:ALIAS])
    #[arg(long)]
    pub(crate) link: Vec<String>,
    /// Default driver for the container's volumes
    #[arg(long, default_value = "")]
    pub(crate) volume_driver: String,
    /// Security option
    #[arg(long)]
    pub(crate) security_opt: Vec<String>,
    /// Set a namespaced kernel parameter (net.x=1)
    #[arg(long)]
    pub(crate) sysctl: Vec<String>,
    /// User namespace to use
    #[arg(long, default_value = "")]
    pub(crate) userns: String,
    /// PID namespace (host, container:NAME)
    #[arg(long, default_value = "")]
    pub(crate) pid: String,
    /// IPC namespace to use
    #[arg(long, default_value = "")]
    pub(crate) ipc: String,
    /// UTS namespace to use
    #[arg(long, default_value = "")]
    pub(crate) uts: String,
    /// cgroup namespace (host, private)
    #[arg(long, default_value = "")]
    pub(crate) cgroupns: String,
    /// Container runtime to use
    #[arg(long, default_value = "")]
    pub(crate) runtime: String,

    #[command(flatten)]
    pub(crate) rare: RarelyUsedContainerFlags,
    #[command(flatten)]
    pub(crate) health: HealthFlags,
    /// Logging driver for the container
    #[arg(long, default_value = "")]
    pub(crate) log_driver: String,
    /// Log driver option
    #[arg(long)]
    pub(crate) log_opt: Vec<String>,

    /// Image, command and its arguments
    #[arg(required = true, trailing_var_arg = true, value_names = ["IMAGE", "COMMAND"])]
    pub(crate) words: Vec<String>,
}

#[derive(Args, Debug, Default)]
pub(crate) struct HealthFlags {
    /// Command that checks the container's health
    #[arg(long)]
    pub(crate) health_cmd: Option<String>,
    /// Time between health checks
    #[arg(long)]
    pub(crate) health_interval: Option<String>,
    /// Timeout for one health check
    #[arg(long)]
    pub(crate) health_timeout: Option<String>,
    /// Consecutive failures before the container is unhealthy
    #[arg(long)]
    pub(crate) health_retries: Option<u32>,
    /// Start period during which failed health checks do not count
    #[arg(long)]
    pub(crate) health_start_period: Option<String>,
    /// Time between health checks during the start period
    #[arg(long)]
    pub(crate) health_start_interval: Option<String>,
    /// Disable the image's health check
    #[arg(long)]
    pub(crate) no_healthcheck: bool,
}

#[derive(Args, Debug)]
pub(crate) struct ExecFlags {
    /// Run in the background
    #[arg(short, long)]
    pub(crate) detach: bool,
    /// Key sequence for detaching from the container
    #[arg(long, default_value = "")]
    pub(crate) detach_keys: String,
    /// Set an environment variable
    #[arg(short, long)]
    pub(crate) env: Vec<String>,
    /// Read environment variables from a file
    #[arg(long)]
    pub(crate) env_file: Vec<String>,
    /// Keep standard input open
    #[arg(short, long)]
    pub(crate) interactive: bool,
    /// Give all capabilities to the process
    #[arg(long)]
    pub(crate) privileged: bool,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    pub(crate) tty: bool,
    /// User (name|uid[:group|gid])
    #[arg(short, long, default_value = "")]
    pub(crate) user: String,
    /// Working directory
    #[arg(short, long, default_value = "")]
    pub(crate) workdir: String,
    /// Container, command and its arguments
    #[arg(required = true, num_args = 2.., trailing_var_arg = true, value_names = ["CONTAINER", "COMMAND"])]
    pub(crate) words: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct PsFlags {
    /// Include stopped containers
    #[arg(short, long)]
    pub(crate) all: bool,
    /// Show the N most recently created containers, in any state
    #[arg(short = 'n', long, default_value_t = 0)]
    pub(crate) last: i64,
    /// Show only the most recently created container
    #[arg(short, long)]
    pub(crate) latest: bool,
    /// Show the disk usage of each container
    #[arg(short, long)]
    pub(crate) size: bool,
    #[command(flatten)]
    pub(crate) list: ListFlags,
}

#[derive(Args, Debug)]
pub(crate) struct ContainerInspectFlags {
    /// Show the disk usage of each container
    #[arg(short, long)]
    pub(crate) size: bool,
    #[command(flatten)]
    pub(crate) inspect: InspectFlags,
}

#[derive(Args, Debug)]
pub(crate) struct AttachFlags {
    /// Key sequence for detaching from the container
    #[arg(long, default_value = "")]
    pub(crate) detach_keys: String,
    /// Do not attach standard input
    #[arg(long)]
    pub(crate) no_stdin: bool,
    /// Forward signals to the process (default: true)
    #[arg(long, default_value_t = true)]
    pub(crate) sig_proxy: bool,
    /// Container by name or id
    pub(crate) container: String,
}

#[derive(Args, Debug)]
pub(crate) struct StartFlags {
    /// Attach to the container's output
    #[arg(short, long)]
    pub(crate) attach: bool,
    /// Attach to the container's standard input
    #[arg(short, long)]
    pub(crate) interactive: bool,
    /// Key sequence for detaching from the container
    #[arg(long, default_value = "")]
    pub(crate) detach_keys: String,
    /// Forward signals to the process (default: true)
    #[arg(long, default_value_t = true)]
    pub(crate) sig_proxy: bool,
    /// Containers by name or id
    #[arg(required = true, value_name = "CONTAINER")]
    pub(crate) names: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct StopFlags {
    /// Signal to send instead of the container's stop signal
    #[arg(short, long, default_value = "")]
    pub(crate) signal: String,
    /// Seconds to wait before sending SIGKILL (-1 waits forever)
    #[arg(short, long, visible_alias = "timeout")]
    pub(crate) time: Option<i64>,
    /// Containers by name or id
    #[arg(required = true, value_name = "CONTAINER")]
    pub(crate) names: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct KillFlags {
    /// Signal to send to the containers
    #[arg(short, long, default_value = "KILL")]
    pub(crate) signal: String,
    /// Containers by name or id
    #[arg(required = true, value_name = "CONTAINER")]
    pub(crate) names: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct RmFlags {
    /// Also remove running containers
    #[arg(short, long)]
    pub(crate) force: bool,
    /// Also remove anonymous volumes
    #[arg(short, long)]
    pub(crate) volumes: bool,
    /// Remove a link (not supported)
    #[arg(short, long)]
    pub(crate) link: bool,
    /// Containers by name or id
    #[arg(required = true, value_name = "CONTAINER")]
    pub(crate) names: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct LogsFlags {
    /// Follow the log output
    #[arg(short, long)]
    pub(crate) follow: bool,
    /// Show the extra attributes of each line
    #[arg(long)]
    pub(crate) details: bool,
    /// Show logs since a timestamp, or a duration such as 10m
    #[arg(long, default_value = "")]
    pub(crate) since: String,
    /// Show logs before this timestamp
    #[arg(long, default_value = "")]
    pub(crate) until: String,
    /// Number of lines to show from the end of the logs, or "all"
    #[arg(short = 'n', long, default_value = "all")]
    pub(crate) tail: String,
    /// Show timestamps
    #[arg(short, long)]
    pub(crate) timestamps: bool,
    /// Container by name or id
    pub(crate) container: String,
}

#[derive(Args, Debug)]
pub(crate) struct PortFlags {
    /// Container by name or id
    pub(crate) container: String,
    /// Show only this port (80 or 80/udp)
    pub(crate) port: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct RenameFlags {
    /// Container by name or id
    pub(crate) container: String,
    /// New name of the container
    pub(crate) new_name: String,
}

#[derive(Args, Debug)]
pub(crate) struct TopFlags {
    /// Container by name or id
    pub(crate) container: String,
    /// Options for the ps command that lists the processes
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub(crate) options: Vec<String>,
}
