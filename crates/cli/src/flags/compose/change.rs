//! Verbs on containers that are there.

use clap::Args;

#[derive(Args, Debug)]
pub(crate) struct Cp {
    /// Containers of one-off runs too
    #[arg(long)]
    pub(crate) all: bool,
    /// Keep owners and groups
    #[arg(short, long)]
    pub(crate) archive: bool,
    /// Copy what a symbolic link at the source leads to
    #[arg(short = 'L', long)]
    pub(crate) follow_link: bool,
    /// Number of the container (default: from the first, to all of them)
    #[arg(long, default_value_t = 0)]
    pub(crate) index: u64,
    /// SERVICE:PATH or a path
    pub(crate) source: String,
    /// SERVICE:PATH or a path
    pub(crate) destination: String,
}

#[derive(Args, Debug, Default)]
pub(crate) struct Down {
    /// Containers of services that the files no longer name too (also COMPOSE_REMOVE_ORPHANS)
    #[arg(long)]
    pub(crate) remove_orphans: bool,
    /// Images too: all, or local for those without a name of their own
    #[arg(long)]
    pub(crate) rmi: Option<String>,
    /// Seconds before SIGKILL
    #[arg(short, long)]
    pub(crate) timeout: Option<i64>,
    /// Volumes too
    #[arg(short, long)]
    pub(crate) volumes: bool,
    /// Services (default: the whole project)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct Exec {
    /// Run in the background
    #[arg(short, long)]
    pub(crate) detach: bool,
    /// Set an environment variable (repeatable)
    #[arg(short, long)]
    pub(crate) env: Vec<String>,
    /// Number of the container
    #[arg(long, default_value_t = 0)]
    pub(crate) index: u64,
    /// Keep standard input open (default: true)
    #[arg(short, long, default_value_t = true)]
    pub(crate) interactive: bool,
    /// No terminal
    #[arg(short = 'T', long = "no-tty", visible_alias = "no-TTY")]
    pub(crate) no_tty: bool,
    /// All capabilities
    #[arg(long)]
    pub(crate) privileged: bool,
    /// A terminal, where this command has one (default: true)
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
pub(crate) struct Kill {
    /// Containers of services that the files no longer name too (also COMPOSE_REMOVE_ORPHANS)
    #[arg(long)]
    pub(crate) remove_orphans: bool,
    /// Signal
    #[arg(short, long, default_value = "SIGKILL")]
    pub(crate) signal: String,
    /// Services (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct Restart {
    /// Not those that depend on them
    #[arg(long)]
    pub(crate) no_deps: bool,
    /// Seconds before SIGKILL
    #[arg(short, long)]
    pub(crate) timeout: Option<i64>,
    /// Services (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct Rm {
    /// Include containers of one-off runs (they are always removed)
    #[arg(short, long, hide = true)]
    pub(crate) all: bool,
    /// Do not ask
    #[arg(short, long)]
    pub(crate) force: bool,
    /// Stop them first
    #[arg(short, long)]
    pub(crate) stop: bool,
    /// Anonymous volumes too
    #[arg(short, long)]
    pub(crate) volumes: bool,
    /// Services (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct Stop {
    /// Seconds before SIGKILL
    #[arg(short, long)]
    pub(crate) timeout: Option<i64>,
    /// Services (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct Wait {
    /// Take the project away when the first container stops
    #[arg(long)]
    pub(crate) down_project: bool,
    /// Services (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}
