//! The grammar: every verb and flag, defined once. Help, completion and man pages come
//! from here.

pub(crate) mod build_limits;
pub(crate) mod builder;
pub(crate) mod compose;
pub(crate) mod console;
pub(crate) mod container;
pub(crate) mod container_files;
pub(crate) mod container_limits;
pub(crate) mod container_rare;
pub(crate) mod container_tune;
pub(crate) mod context;
mod forms;
mod help;
pub(crate) mod image;
pub(crate) mod manifest;
pub(crate) mod network;
pub(crate) mod plugin;
pub(crate) mod service;
pub(crate) mod service_own;
pub(crate) mod service_settings;
pub(crate) mod service_update;
pub(crate) mod stack;
mod strangers;
pub(crate) mod swarm;
pub(crate) mod system;
mod words;

use clap::error::ErrorKind;
use clap::{Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use std::ffi::OsString;

/// Containers on one machine, services on many: one small binary, docker's grammar.
#[derive(Parser, Debug)]
#[command(
    name = "skep",
    version,
    disable_help_subcommand = true,
    subcommand_required = true,
    arg_required_else_help = true,
    after_help = "Run 'skep COMMAND --help' for more on a command.\nThe daemon is started with 'skep daemon'; a first cluster with 'skep swarm init'."
)]
pub(crate) struct Skep {
    /// Daemon to talk to, before the verb: unix:///path, tcp://address:port or ssh://user@host
    // Not global: verbs have a `--host` of their own, which would be taken for this one.
    #[arg(short = 'H', long, value_name = "HOST")]
    pub(crate) host: Option<String>,
    /// Context whose daemon to talk to, before the verb
    #[arg(short, long)]
    pub(crate) context: Option<String>,
    /// Folder of the client's configuration (default: ~/.docker)
    #[arg(long, value_name = "FOLDER")]
    pub(crate) config: Option<std::path::PathBuf>,
    #[command(flatten)]
    pub(crate) tls: TlsFlags,
    #[command(flatten)]
    pub(crate) accepted: Accepted,
    #[command(subcommand)]
    pub(crate) verb: Verb,
}

/// TLS to a daemon on the network.
#[derive(Args, Debug, Default)]
pub(crate) struct TlsFlags {
    /// TLS to the daemon, whoever answers
    #[arg(long)]
    pub(crate) tls: bool,
    /// TLS to the daemon, which must be one that an authority knows
    #[arg(long)]
    pub(crate) tlsverify: bool,
    /// Certificates of authorities (default: ca.pem in the folder of the configuration)
    #[arg(long, default_value = "", value_name = "FILE")]
    pub(crate) tlscacert: String,
    /// Certificate to show (default: cert.pem there)
    #[arg(long, default_value = "", value_name = "FILE")]
    pub(crate) tlscert: String,
    /// Its key (default: key.pem there)
    #[arg(long, default_value = "", value_name = "FILE")]
    pub(crate) tlskey: String,
}

/// Global flags of docker's client that are accepted and ignored.
#[derive(Args, Debug)]
pub(crate) struct Accepted {
    /// More messages of the client, which has none
    #[arg(short = 'D', long)]
    pub(crate) debug: bool,
    /// Least level of the client's messages
    #[arg(short, long, default_value = "")]
    pub(crate) log_level: String,
}

impl Skep {
    /// Reads a command line; the first word is the program.
    ///
    /// # Errors
    /// A mistake in it, or the help or version that it asks for.
    pub(crate) fn read(words: impl IntoIterator<Item = impl Into<OsString>>) -> Result<Self, clap::Error> {
        let words: Vec<OsString> = words.into_iter().map(Into::into).collect();
        let is_help = |error: &clap::Error| {
            matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand)
        };
        let matches = forms::read(Self::command()).try_get_matches_from(&words).map_err(|error| {
            let shown = if is_help(&error) { Self::grammar().try_get_matches_from(&words).err() } else { None };
            let explained = || strangers::explained(&error, verb(&words).as_deref());
            shown.filter(is_help).or_else(explained).unwrap_or(error)
        })?;
        Self::from_arg_matches(&matches)
    }

    /// Every verb and flag, as help, completion scripts and man pages show them.
    pub(crate) fn grammar() -> clap::Command {
        help::complete(forms::shown(Self::command()))
    }
}

/// The verb of a command line with mistakes in it.
fn verb(words: &[OsString]) -> Option<String> {
    let matches = forms::read(Skep::command()).ignore_errors(true).try_get_matches_from(words).ok()?;
    matches.subcommand_name().map(str::to_owned)
}

#[derive(Subcommand, Debug)]
pub(crate) enum Verb {
    // everyday verbs
    /// Create and run a new container from an image
    Run(Box<container::Run>),
    /// Run a command in a running container
    Exec(container::Exec),
    /// List containers
    Ps(container::Ps),
    /// Build an image from a Dockerfile
    Build(Box<image::Build>),
    /// Download an image from a registry
    Pull(image::Pull),
    /// Upload an image to a registry
    Push(image::Push),
    /// List images
    Images(image::Images),
    /// Show version information
    Version(FormatOnly),
    /// Show what this daemon and machine are
    Info(FormatOnly),

    // groups
    /// Manage projects of compose files on this machine
    Compose(Box<compose::Compose>),
    /// Manage containers
    #[command(subcommand)]
    Container(container::Container),
    /// Manage contexts: daemons by name
    #[command(subcommand)]
    Context(context::Context),
    /// Manage images
    #[command(subcommand)]
    Image(image::Image),
    /// Manage manifests of images in registries
    #[command(subcommand)]
    Manifest(manifest::Manifest),
    /// Sign images (not supported)
    #[command(disable_help_flag = true)]
    Trust(Refused),
    /// Freeze containers (not supported)
    #[command(disable_help_flag = true)]
    Checkpoint(Refused),
    /// Manage builds
    #[command(subcommand)]
    Builder(builder::Builder),
    /// Manage networks
    #[command(subcommand)]
    Network(network::Network),
    /// Manage volumes
    #[command(subcommand)]
    Volume(network::Volume),
    /// Manage plugins
    #[command(subcommand)]
    Plugin(plugin::Plugin),
    /// Manage the swarm
    #[command(subcommand)]
    Swarm(swarm::Swarm),
    /// Manage swarm nodes
    #[command(subcommand)]
    Node(swarm::Node),
    /// Manage services
    #[command(subcommand)]
    Service(service::Service),
    /// Manage stacks of services
    #[command(subcommand)]
    Stack(stack::Stack),
    /// Manage secrets
    #[command(subcommand)]
    Secret(swarm::Secret),
    /// Manage configs
    #[command(subcommand)]
    Config(swarm::Config),
    /// Manage the system
    #[command(subcommand)]
    System(system::System),

    /// Say what this machine and its swarm have and lack, and what each lack costs
    Doctor(system::Doctor),
    /// Show the swarm in a browser
    Console(console::Console),
    /// Run the daemon
    #[command(disable_help_flag = true)]
    Daemon(Passed),
    /// Look into the files of a manager that does not run
    #[command(disable_help_flag = true)]
    Raft(Passed),

    // the rest of docker's top level
    /// Attach to a running container
    Attach(container::Attach),
    /// Make an image of a container's changes
    Commit(container_files::Commit),
    /// Copy files between a container and this machine
    Cp(container_files::Cp),
    /// Create a new container without starting it
    Create(Box<container::Create>),
    /// List what changed in a container's filesystem
    Diff(container_files::Diff),
    /// Write a container's filesystem as a tar archive
    Export(container_files::Export),
    /// Show events as they happen
    Events(system::Events),
    /// Show the history of an image
    History(image::History),
    /// Create an image from a root filesystem tarball
    Import(image::Import),
    /// Show everything known of an object
    Inspect(system::Inspect),
    /// Kill running containers
    Kill(container::Kill),
    /// Load images from a tar archive or standard input
    Load(image::Load),
    /// Log in to a registry
    Login(image::Login),
    /// Log out from a registry
    Logout(image::Logout),
    /// Show the logs of a container
    Logs(container::Logs),
    /// Pause all processes of containers
    Pause(Names),
    /// List port mappings of a container
    Port(container::Port),
    /// Rename a container
    Rename(container::Rename),
    /// Restart containers
    Restart(container::Stop),
    /// Remove containers
    Rm(container::Rm),
    /// Remove images
    Rmi(image::Rmi),
    /// Save images to a tar archive
    Save(image::Save),
    /// Search a registry for images
    Search(image::Search),
    /// Start stopped containers
    Start(container::Start),
    /// Show what containers use, as it changes
    Stats(container_tune::Stats),
    /// Stop running containers
    Stop(container::Stop),
    /// Give an image another name
    Tag(image::Tag),
    /// Show the processes of a container; without one, the nodes, services and tasks that hurt most
    Top(system::AnyTop),
    /// Continue all processes of containers
    Unpause(Names),
    /// Change limits of containers
    Update(Box<container_tune::Update>),
    /// Wait until containers stop and print their exit codes
    Wait(Names),
    /// Take over a machine from Docker: images, volumes with their data, networks, containers, projects
    ImportDocker(system::ImportDocker),
    /// Print a completion script for a shell
    Completion(system::Completion),
    /// Write man pages into a folder
    Man(system::Man),
}

/// A verb of docker's that is only refused.
#[derive(Args, Debug)]
pub(crate) struct Refused {
    /// Arguments of the docker command (ignored)
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub(crate) words: Vec<String>,
}

/// A verb of another part of the program, which has flags of its own.
#[derive(Args, Debug)]
pub(crate) struct Passed {
    /// Its flags and arguments
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub(crate) words: Vec<OsString>,
}

/// One or more objects.
#[derive(Args, Debug)]
pub(crate) struct Names {
    /// Names or ids
    #[arg(required = true, value_name = "NAME")]
    pub(crate) names: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct FormatOnly {
    /// Go template, or "json"
    #[arg(short, long, default_value = "")]
    pub(crate) format: String,
}

/// Flags every list has.
#[derive(Args, Debug)]
pub(crate) struct ListFlags {
    /// Only what matches key=value (repeatable)
    #[arg(short, long)]
    pub(crate) filter: Vec<String>,
    /// "table", "table TEMPLATE", "json" or a Go template
    #[arg(long, default_value = "")]
    pub(crate) format: String,
    /// Only ids
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Do not shorten ids and texts
    #[arg(long)]
    pub(crate) no_trunc: bool,
}

/// `inspect` of one kind.
#[derive(Args, Debug)]
pub(crate) struct InspectFlags {
    /// Go template, or "json"
    #[arg(short, long, default_value = "")]
    pub(crate) format: String,
    /// Names or ids
    #[arg(required = true, value_name = "NAME")]
    pub(crate) names: Vec<String>,
}

/// Removal of one kind.
#[derive(Args, Debug)]
pub(crate) struct RemoveFlags {
    /// Also what is in use, where that is possible
    #[arg(short, long)]
    pub(crate) force: bool,
    /// Names or ids
    #[arg(required = true, value_name = "NAME")]
    pub(crate) names: Vec<String>,
}

/// Removal of what is unused.
#[derive(Args, Debug)]
pub(crate) struct PruneFlags {
    /// All that is unused, not only what has no name
    #[arg(short, long)]
    pub(crate) all: bool,
    /// Do not ask
    #[arg(short, long)]
    pub(crate) force: bool,
    /// Only what matches key=value (repeatable)
    #[arg(long)]
    pub(crate) filter: Vec<String>,
}
