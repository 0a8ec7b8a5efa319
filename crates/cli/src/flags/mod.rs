//! The clap definition of every subcommand and flag. Help, shell completion and man pages are generated from it.

pub(crate) mod access;
pub(crate) mod alert;
pub(crate) mod backup_remedies;
pub(crate) mod build_limits;
pub(crate) mod builder;
mod buildx;
pub(crate) mod certificate;
mod choice_parser;
pub(crate) mod compose;
pub(crate) mod console;
pub(crate) mod container;
pub(crate) mod container_files;
pub(crate) mod container_limits;
pub(crate) mod container_rarely_used;
pub(crate) mod container_stats_and_update;
pub(crate) mod context;
mod docker_flag_syntax;
pub(crate) mod env;
mod flag_hints;
pub(crate) mod forward;
mod help;
pub(crate) mod image;
pub(crate) mod manifest;
pub(crate) mod network;
pub(crate) mod plugin;
pub(crate) mod service;
pub(crate) mod service_settings;
pub(crate) mod service_skep_labels;
pub(crate) mod service_update;
pub(crate) mod stack;
pub(crate) mod swarm;
mod swarm_backup_plan;
pub(crate) mod system;
pub(crate) mod volume;

use clap::error::ErrorKind;
use clap::{Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use std::ffi::OsString;

/// Runs containers on one host and services on many: one small binary with Docker's command line.
#[derive(Parser, Debug)]
#[command(
    name = "skep",
    version,
    disable_help_subcommand = true,
    subcommand_required = true,
    arg_required_else_help = true,
    after_help = "Run 'skep COMMAND --help' for more on a command.\nThe daemon is started with 'skep daemon'; a first cluster with 'skep swarm init'."
)]
pub(crate) struct SkepCli {
    /// Daemon to connect to, given before the command: unix:///path, tcp://address:port or ssh://user@host
    // Not a global flag, because some subcommands have their own `--host`.
    #[arg(short = 'H', long, value_name = "HOST")]
    pub(crate) host: Option<String>,
    /// Context to use, given before the command
    #[arg(short, long)]
    pub(crate) context: Option<String>,
    /// Client configuration directory (default: ~/.docker)
    #[arg(long, value_name = "DIR")]
    pub(crate) config: Option<std::path::PathBuf>,
    /// Act as this identity, as `access create --ssh-key` prints it
    #[arg(long = "as", value_name = "NAME:SERIAL", hide = true)]
    pub(crate) actor: Option<String>,
    /// Where the audit log says that the identity is (default: the SSH client's address)
    #[arg(long, value_name = "ADDRESS", hide = true, requires = "actor")]
    pub(crate) from: Option<String>,
    #[command(flatten)]
    pub(crate) tls: TlsFlags,
    #[command(flatten)]
    pub(crate) accepted: IgnoredDockerGlobalFlags,
    #[command(subcommand)]
    pub(crate) verb: TopLevelCommand,
}

/// Flags for TLS connections to a remote daemon.
#[derive(Args, Debug, Default)]
pub(crate) struct TlsFlags {
    /// Use TLS without verifying the daemon's certificate
    #[arg(long)]
    pub(crate) tls: bool,
    /// Use TLS and verify the daemon's certificate
    #[arg(long)]
    pub(crate) tlsverify: bool,
    /// CA certificates to trust (default: ca.pem in the configuration directory)
    #[arg(long, default_value = "", value_name = "FILE")]
    pub(crate) tlscacert: String,
    /// TLS client certificate (default: cert.pem in the configuration directory)
    #[arg(long, default_value = "", value_name = "FILE")]
    pub(crate) tlscert: String,
    /// TLS client key (default: key.pem in the configuration directory)
    #[arg(long, default_value = "", value_name = "FILE")]
    pub(crate) tlskey: String,
}

/// Global flags of docker's client that are accepted and ignored.
#[derive(Args, Debug)]
pub(crate) struct IgnoredDockerGlobalFlags {
    /// Enable client debug output (no effect)
    #[arg(short = 'D', long)]
    pub(crate) debug: bool,
    /// Client log level (no effect)
    #[arg(short, long, default_value = "")]
    pub(crate) log_level: String,
}

impl SkepCli {
    /// Parses a command line whose first word is the program name.
    ///
    /// # Errors
    /// The command line is invalid, or asks for help or the version.
    pub(crate) fn parse_command_line(
        words: impl IntoIterator<Item = impl Into<OsString>>,
    ) -> Result<Self, clap::Error> {
        let words: Vec<OsString> = words.into_iter().map(Into::into).collect();
        let is_help = |error: &clap::Error| {
            matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand)
        };
        let matches = docker_flag_syntax::enable_docker_flag_syntax(Self::command())
            .try_get_matches_from(&words)
            .map_err(|error| {
                let shown =
                    if is_help(&error) { Self::command_for_help().try_get_matches_from(&words).err() } else { None };
                let error_with_hint = || flag_hints::error_with_hint(&error, subcommand_name(&words).as_deref());
                shown.filter(is_help).or_else(error_with_hint).unwrap_or(error)
            })?;
        Self::from_arg_matches(&matches)
    }

    /// Returns the command definition as shown in help, completion scripts and man pages.
    pub(crate) fn command_for_help() -> clap::Command {
        help::add_examples_and_filters_to_help(docker_flag_syntax::hide_bool_values_in_help(Self::command()))
    }
}

/// Extracts the subcommand name from a command line that may be invalid.
fn subcommand_name(words: &[OsString]) -> Option<String> {
    let matches = docker_flag_syntax::enable_docker_flag_syntax(SkepCli::command())
        .ignore_errors(true)
        .try_get_matches_from(words)
        .ok()?;
    matches.subcommand_name().map(str::to_owned)
}

#[derive(Subcommand, Debug)]
pub(crate) enum TopLevelCommand {
    // common commands
    /// Create and run a new container from an image
    Run(Box<container::RunFlags>),
    /// Run a command in a running container
    Exec(container::ExecFlags),
    /// List containers
    Ps(container::PsFlags),
    /// Build an image from a Dockerfile
    Build(Box<image::ImageBuildFlags>),
    /// Build this directory's compose file and deploy it to the swarm as a new release
    Deploy(Box<stack::ProjectDeployFlags>),
    /// Download an image from a registry
    Pull(image::PullFlags),
    /// Upload an image to a registry
    Push(image::PushFlags),
    /// List images
    Images(image::ImageListFlags),
    /// Show version information
    Version(FormatFlag),
    /// Show information about the daemon and its host
    Info(FormatFlag),

    // management commands
    /// Manage compose projects on this host
    Compose(Box<compose::ComposeFlags>),
    /// Manage containers
    #[command(subcommand)]
    Container(container::ContainerCommand),
    /// Manage contexts (named daemon endpoints)
    #[command(subcommand)]
    Context(context::ContextCommand),
    /// Manage images
    #[command(subcommand)]
    Image(image::ImageCommand),
    /// Manage manifests of images in registries
    #[command(subcommand)]
    Manifest(manifest::ManifestCommand),
    /// Sign images (not supported)
    #[command(disable_help_flag = true)]
    Trust(UnsupportedArgs),
    /// Checkpoint containers (not supported)
    #[command(disable_help_flag = true)]
    Checkpoint(UnsupportedArgs),
    /// Manage builds
    #[command(subcommand, visible_alias = "buildx")]
    Builder(builder::BuilderCommand),
    /// Manage networks
    #[command(subcommand)]
    Network(network::NetworkCommand),
    /// Manage volumes
    #[command(subcommand)]
    Volume(volume::VolumeCommand),
    /// Manage plugins
    #[command(subcommand)]
    Plugin(plugin::PluginCommand),
    /// Manage the swarm
    #[command(subcommand)]
    Swarm(swarm::SwarmCommand),
    /// Manage swarm nodes
    #[command(subcommand)]
    Node(swarm::NodeCommand),
    /// Manage services
    #[command(subcommand)]
    Service(service::ServiceCommand),
    /// Manage stacks of services
    #[command(subcommand)]
    Stack(stack::StackCommand),
    /// Manage the variables that the swarm keeps for a stack
    #[command(subcommand)]
    Env(env::EnvCommand),
    /// Forward a port of this machine to a service, which need not publish it
    Forward(forward::ForwardFlags),
    /// Manage secrets
    #[command(subcommand)]
    Secret(swarm::SecretCommand),
    /// Give people and jobs limited access to the swarm, and show the audit log
    #[command(subcommand)]
    Access(access::AccessCommand),
    /// List the swarm's problems, and have them sent to a webhook
    #[command(subcommand)]
    Alert(alert::AlertCommand),
    /// Manage the certificates of HTTPS routes
    #[command(subcommand)]
    Certificate(certificate::CertificateCommand),
    /// Manage configs
    #[command(subcommand)]
    Config(swarm::ConfigCommand),
    /// Manage the system
    #[command(subcommand)]
    System(system::SystemCommand),

    /// Check this host and its swarm for problems, and explain their consequences
    Doctor(system::DoctorFlags),
    /// Run the web console for the swarm
    Console(console::ConsoleFlags),
    /// Run the daemon
    #[command(disable_help_flag = true)]
    Daemon(PassthroughArgs),
    /// Inspect the Raft data of a stopped manager
    #[command(disable_help_flag = true)]
    Raft(PassthroughArgs),

    // Docker's other top-level commands
    /// Attach to a running container
    Attach(container::AttachFlags),
    /// Create an image from a container's changes
    Commit(container_files::CommitFlags),
    /// Copy files between a container and the local filesystem
    Cp(container_files::CpFlags),
    /// Create a new container without starting it
    Create(Box<container::ContainerCreateFlags>),
    /// List the changes to a container's filesystem
    Diff(container_files::DiffFlags),
    /// Write a container's filesystem as a tar archive
    Export(container_files::ExportFlags),
    /// Show events as they happen
    Events(system::EventsFlags),
    /// Show the history of an image
    History(image::HistoryFlags),
    /// Create an image from a root filesystem tarball
    Import(image::ImportFlags),
    /// Show detailed information about objects of any type
    Inspect(system::InspectAnyObjectFlags),
    /// Kill running containers
    Kill(container::KillFlags),
    /// Load images from a tar archive or standard input
    Load(image::LoadFlags),
    /// Log in to a registry
    Login(image::LoginFlags),
    /// Log out from a registry
    Logout(image::LogoutFlags),
    /// Show the logs of a container
    Logs(container::LogsFlags),
    /// Pause all processes of containers
    Pause(ObjectNamesFlags),
    /// List port mappings of a container
    Port(container::PortFlags),
    /// Rename a container
    Rename(container::RenameFlags),
    /// Restart containers
    Restart(container::StopFlags),
    /// Remove containers
    Rm(container::RmFlags),
    /// Remove images
    Rmi(image::RmiFlags),
    /// Save images to a tar archive
    Save(image::SaveFlags),
    /// Search a registry for images
    Search(image::SearchFlags),
    /// Start stopped containers
    Start(container::StartFlags),
    /// Show live resource usage of containers
    Stats(container_stats_and_update::StatsFlags),
    /// Stop running containers
    Stop(container::StopFlags),
    /// Add a tag to an image
    Tag(image::TagFlags),
    /// Show a container's processes, or a live dashboard of nodes, services and tasks if none is given
    Top(system::TopCommandFlags),
    /// Unpause all processes of containers
    Unpause(ObjectNamesFlags),
    /// Update the resource limits of containers
    Update(Box<container_stats_and_update::UpdateFlags>),
    /// Wait until containers stop and print their exit codes
    Wait(ObjectNamesFlags),
    /// Import from a Docker host: images, volumes with their data, networks, containers and compose projects
    ImportDocker(system::ImportDockerFlags),
    /// Print a completion script for a shell
    Completion(system::CompletionFlags),
    /// Write man pages into a directory
    Man(system::ManPagesFlags),
}

/// The arguments of a Docker subcommand that skep does not support.
#[derive(Args, Debug)]
pub(crate) struct UnsupportedArgs {
    /// Arguments of the docker command (ignored)
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub(crate) words: Vec<String>,
}

/// The arguments of a subcommand such as `daemon`, which the CLI passes on unparsed.
#[derive(Args, Debug)]
pub(crate) struct PassthroughArgs {
    /// Flags and arguments of the subcommand
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub(crate) words: Vec<OsString>,
}

/// Arguments that name one or more objects.
#[derive(Args, Debug)]
pub(crate) struct ObjectNamesFlags {
    /// Names or ids
    #[arg(required = true, value_name = "NAME")]
    pub(crate) names: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct FormatFlag {
    /// Output format: a Go template or "json"
    #[arg(short, long, default_value = "")]
    pub(crate) format: String,
}

/// Flags shared by all list commands.
#[derive(Args, Debug)]
pub(crate) struct ListFlags {
    /// Filter by key=value (repeatable)
    #[arg(short, long)]
    pub(crate) filter: Vec<String>,
    /// Output format: "table", "table TEMPLATE", "json" or a Go template
    #[arg(long, default_value = "")]
    pub(crate) format: String,
    /// Only show IDs
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Do not truncate the output
    #[arg(long)]
    pub(crate) no_trunc: bool,
}

/// Flags of the `inspect` subcommands for one object type.
#[derive(Args, Debug)]
pub(crate) struct InspectFlags {
    /// Output format: a Go template or "json"
    #[arg(short, long, default_value = "")]
    pub(crate) format: String,
    /// Names or ids
    #[arg(required = true, value_name = "NAME")]
    pub(crate) names: Vec<String>,
}

/// Flags of the `rm` subcommands.
#[derive(Args, Debug)]
pub(crate) struct RemoveFlags {
    /// Force the removal
    #[arg(short, long)]
    pub(crate) force: bool,
    /// Names or ids
    #[arg(required = true, value_name = "NAME")]
    pub(crate) names: Vec<String>,
}

/// Flags of the `prune` subcommands.
#[derive(Args, Debug)]
pub(crate) struct PruneFlags {
    /// Remove all unused objects, not only unnamed ones
    #[arg(short, long)]
    pub(crate) all: bool,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    pub(crate) force: bool,
    /// Filter by key=value (repeatable)
    #[arg(long)]
    pub(crate) filter: Vec<String>,
}
