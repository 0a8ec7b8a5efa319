//! Flags of the compose subcommands that act on existing containers.

use clap::Args;

#[derive(Args, Debug)]
pub(crate) struct CpFlags {
    /// Include containers created by the run command
    #[arg(long)]
    pub(crate) all: bool,
    /// Preserve file owners and groups
    #[arg(short, long)]
    pub(crate) archive: bool,
    /// Follow a symlink in the source path
    #[arg(short = 'L', long)]
    pub(crate) follow_link: bool,
    /// Index of the container (default: copy from the first container, or to all of them)
    #[arg(long, default_value_t = 0)]
    pub(crate) index: u64,
    /// Source: SERVICE:PATH or a local path
    pub(crate) source: String,
    /// Destination: SERVICE:PATH or a local path
    pub(crate) destination: String,
}

#[derive(Args, Debug, Default)]
pub(crate) struct DownFlags {
    /// Also remove containers of services that are not in the compose files (also COMPOSE_REMOVE_ORPHANS)
    #[arg(long)]
    pub(crate) remove_orphans: bool,
    /// Also remove images: "all", or "local" for those without a custom name
    #[arg(long)]
    pub(crate) rmi: Option<String>,
    /// Seconds to wait before sending SIGKILL
    #[arg(short, long)]
    pub(crate) timeout: Option<i64>,
    /// Also remove volumes
    #[arg(short, long)]
    pub(crate) volumes: bool,
    /// Services to remove (default: the whole project)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct ExecFlags {
    /// Run in the background
    #[arg(short, long)]
    pub(crate) detach: bool,
    /// Set an environment variable (repeatable)
    #[arg(short, long)]
    pub(crate) env: Vec<String>,
    /// Index of the container if the service has several replicas
    #[arg(long, default_value_t = 0)]
    pub(crate) index: u64,
    /// Keep standard input open (default: true)
    #[arg(short, long, default_value_t = true)]
    pub(crate) interactive: bool,
    /// Do not allocate a pseudo-TTY
    #[arg(short = 'T', long = "no-tty", visible_alias = "no-TTY")]
    pub(crate) no_tty: bool,
    /// Give all capabilities to the process
    #[arg(long)]
    pub(crate) privileged: bool,
    /// Allocate a pseudo-TTY if run from a terminal (default: true)
    #[arg(short, long, default_value_t = true)]
    pub(crate) tty: bool,
    /// User (name|uid[:group|gid])
    #[arg(short, long, default_value = "")]
    pub(crate) user: String,
    /// Working directory
    #[arg(short, long, default_value = "")]
    pub(crate) workdir: String,
    /// Service, command and its arguments
    #[arg(required = true, num_args = 2.., trailing_var_arg = true, value_names = ["SERVICE", "COMMAND"])]
    pub(crate) words: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct KillFlags {
    /// Also remove containers of services that are not in the compose files (also COMPOSE_REMOVE_ORPHANS)
    #[arg(long)]
    pub(crate) remove_orphans: bool,
    /// Signal to send to the containers
    #[arg(short, long, default_value = "SIGKILL")]
    pub(crate) signal: String,
    /// Services to kill (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct RestartFlags {
    /// Do not restart dependent services
    #[arg(long)]
    pub(crate) no_deps: bool,
    /// Seconds to wait before sending SIGKILL
    #[arg(short, long)]
    pub(crate) timeout: Option<i64>,
    /// Services to restart (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct RmFlags {
    /// Deprecated; has no effect
    #[arg(short, long, hide = true)]
    pub(crate) all: bool,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    pub(crate) force: bool,
    /// Stop the containers before removing them
    #[arg(short, long)]
    pub(crate) stop: bool,
    /// Also remove anonymous volumes
    #[arg(short, long)]
    pub(crate) volumes: bool,
    /// Services whose containers to remove (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct StopFlags {
    /// Seconds to wait before sending SIGKILL
    #[arg(short, long)]
    pub(crate) timeout: Option<i64>,
    /// Services to stop (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct WaitFlags {
    /// Remove the project when the first container stops
    #[arg(long)]
    pub(crate) down_project: bool,
    /// Services to wait for (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}
