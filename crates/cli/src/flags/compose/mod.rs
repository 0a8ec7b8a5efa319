//! Flags of `compose`, which manages the containers, networks and volumes of compose files on one host.

mod create;
mod lifecycle;
mod read_only_commands;
#[cfg(test)]
mod reference_tests;

use clap::{Args, Subcommand};
pub(crate) use create::{
    ComposeBuildFlags, ComposeCreateFlags, ContainerCreationFlags, PullFlags, PushFlags, RunFlags, ScaleFlags,
    StartFlags, UpFlags, WatchFlags,
};
pub(crate) use lifecycle::{CpFlags, DownFlags, ExecFlags, KillFlags, RestartFlags, RmFlags, StopFlags, WaitFlags};
pub(crate) use read_only_commands::{
    AttachFlags, CommitFlags, ConfigFlags, EventsFlags, ExportFlags, ImagesFlags, LogsFlags, LsFlags, PortFlags,
    PsFlags, StatsFlags, VersionFlags, VolumesFlags,
};

#[derive(Args, Debug)]
pub(crate) struct ComposeFlags {
    #[command(flatten)]
    pub(crate) files: ProjectFlags,
    #[command(flatten)]
    pub(crate) manner: OutputFlags,
    #[command(subcommand)]
    pub(crate) verb: ComposeCommand,
}

/// Flags that select the compose project.
#[derive(Args, Debug, Clone, Default)]
pub(crate) struct ProjectFlags {
    /// Compose file, or - for standard input (repeatable; later ones win)
    #[arg(short, long, value_name = "FILE")]
    pub(crate) file: Vec<String>,
    /// Project name (default: the directory name)
    #[arg(short, long, value_name = "NAME")]
    pub(crate) project_name: Option<String>,
    /// Base directory for relative paths (default: that of the first compose file)
    #[arg(long, visible_alias = "workdir", value_name = "DIR")]
    pub(crate) project_directory: Option<String>,
    /// Enable the services of this profile (repeatable; also COMPOSE_PROFILES)
    #[arg(long)]
    pub(crate) profile: Vec<String>,
    /// Env file to use instead of .env (repeatable; also COMPOSE_ENV_FILES)
    #[arg(long, value_name = "FILE")]
    pub(crate) env_file: Vec<String>,
}

/// Flags that control the execution and progress output of all compose subcommands.
#[derive(Args, Debug, Clone, Default)]
pub(crate) struct OutputFlags {
    /// Print what would be done without changing anything
    #[arg(long, global = true)]
    pub(crate) dry_run: bool,
    /// When to use ANSI colours and live updates: auto, always or never (also COMPOSE_ANSI)
    #[arg(long, default_value = "", value_name = "WHEN")]
    pub(crate) ansi: String,
    /// Alias of --ansi never
    #[arg(long, hide = true)]
    pub(crate) no_ansi: bool,
    /// Progress output: auto, tty, plain, json or quiet (also COMPOSE_PROGRESS)
    #[arg(long, default_value = "", value_name = "TYPE")]
    pub(crate) progress: String,
    /// Maximum number of parallel operations (accepted for compatibility; has no effect)
    #[arg(long, default_value_t = -1, value_name = "NUMBER")]
    pub(crate) parallel: i64,
    /// Use underscores in container names, like docker-compose 1 (also COMPOSE_COMPATIBILITY)
    #[arg(long)]
    pub(crate) compatibility: bool,
    /// Include networks and volumes that no service uses (not supported)
    #[arg(long)]
    pub(crate) all_resources: bool,
    /// Show more output (no effect)
    #[arg(long)]
    pub(crate) verbose: bool,
}

#[derive(Subcommand, Debug)]
pub(crate) enum ComposeCommand {
    /// Attach to a service's running container
    Attach(AttachFlags),
    /// Convert a project to another orchestrator's format (not supported)
    #[command(disable_help_flag = true)]
    Bridge(super::UnsupportedArgs),
    /// Build the services' images
    Build(ComposeBuildFlags),
    /// Create an image from the changes in a service's container
    Commit(CommitFlags),
    /// Print the resolved compose configuration
    #[command(visible_alias = "convert")]
    Config(ConfigFlags),
    /// Copy files between a service's container and the local filesystem
    Cp(CpFlags),
    /// Create containers without starting them
    Create(ComposeCreateFlags),
    /// Stop and remove containers and networks
    Down(DownFlags),
    /// Show events of the project's containers
    Events(EventsFlags),
    /// Run a command in a running container of a service
    Exec(ExecFlags),
    /// Write the filesystem of a service's container as a tar archive
    Export(ExportFlags),
    /// List the images that the containers use
    Images(ImagesFlags),
    /// Kill containers
    Kill(KillFlags),
    /// Show the containers' output
    Logs(LogsFlags),
    /// List projects
    Ls(LsFlags),
    /// Pause services
    Pause(ServiceNamesFlags),
    /// Print the public port for a service's port
    Port(PortFlags),
    /// List containers
    Ps(PsFlags),
    /// Publish the compose files to a registry (not supported)
    #[command(disable_help_flag = true)]
    Publish(super::UnsupportedArgs),
    /// Download the services' images
    Pull(PullFlags),
    /// Upload the services' images
    Push(PushFlags),
    /// Restart services
    Restart(RestartFlags),
    /// Remove stopped containers
    Rm(RmFlags),
    /// Run a command in a new container of a service
    Run(Box<RunFlags>),
    /// Set the number of containers of services
    Scale(ScaleFlags),
    /// Start services
    Start(StartFlags),
    /// Show live resource usage of containers
    Stats(StatsFlags),
    /// Stop services
    Stop(StopFlags),
    /// Show the processes of services
    Top(ServiceNamesFlags),
    /// Unpause services
    Unpause(ServiceNamesFlags),
    /// Create and start the project's containers
    Up(Box<UpFlags>),
    /// Show the compose version
    Version(VersionFlags),
    /// List the project's volumes
    Volumes(VolumesFlags),
    /// Wait until a container of the services stops
    Wait(WaitFlags),
    /// Watch files, and sync, rebuild or restart services when they change
    Watch(WatchFlags),
}

/// A list of service names. Empty means all services.
#[derive(Args, Debug)]
pub(crate) struct ServiceNamesFlags {
    /// Services to act on (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}
