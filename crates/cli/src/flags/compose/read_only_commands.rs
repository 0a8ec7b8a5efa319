//! Flags of the compose subcommands that do not change a project.

use clap::Args;

#[derive(Args, Debug)]
pub(crate) struct AttachFlags {
    /// Key sequence for detaching from the container
    #[arg(long, default_value = "")]
    pub(crate) detach_keys: String,
    /// Index of the container if the service has several replicas
    #[arg(long, default_value_t = 0)]
    pub(crate) index: u64,
    /// Do not attach standard input
    #[arg(long)]
    pub(crate) no_stdin: bool,
    /// Forward signals to the process (default: true)
    #[arg(long, default_value_t = true)]
    pub(crate) sig_proxy: bool,
    /// Name of the service in the compose file
    pub(crate) service: String,
}

#[derive(Args, Debug)]
pub(crate) struct CommitFlags {
    /// Author of the image
    #[arg(short, long, default_value = "")]
    pub(crate) author: String,
    /// Apply a Dockerfile instruction (repeatable)
    #[arg(short, long)]
    pub(crate) change: Vec<String>,
    /// Index of the container if the service has several replicas
    #[arg(long, default_value_t = 0)]
    pub(crate) index: u64,
    /// Commit message
    #[arg(short, long, default_value = "")]
    pub(crate) message: String,
    /// Pause the container during the commit (default: true)
    #[arg(short, long, default_value_t = true)]
    pub(crate) pause: bool,
    /// Name of the service in the compose file
    pub(crate) service: String,
    /// Name of the new image (REPOSITORY[:TAG])
    pub(crate) reference: Option<String>,
}

#[derive(Args, Debug, Default)]
pub(crate) struct ConfigFlags {
    /// Print only the environment used for interpolation
    #[arg(long)]
    pub(crate) environment: bool,
    /// Output format: yaml or json
    #[arg(long, default_value = "yaml")]
    pub(crate) format: String,
    /// Print the config hash of the given services, or of all with "*"
    #[arg(long)]
    pub(crate) hash: Option<String>,
    /// Print only the image names
    #[arg(long)]
    pub(crate) images: bool,
    /// Print an override file that pins the images to their digests
    #[arg(long)]
    pub(crate) lock_image_digests: bool,
    /// Print only the names in the top-level "models" section
    #[arg(long)]
    pub(crate) models: bool,
    /// Print only the network names
    #[arg(long)]
    pub(crate) networks: bool,
    /// Allow references to undefined services, networks and volumes
    #[arg(long)]
    pub(crate) no_consistency: bool,
    /// Do not resolve the services' env files
    #[arg(long)]
    pub(crate) no_env_resolution: bool,
    /// Do not interpolate environment variables
    #[arg(long)]
    pub(crate) no_interpolate: bool,
    /// Do not add defaults that the files omit
    #[arg(long)]
    pub(crate) no_normalize: bool,
    /// Do not resolve relative paths
    #[arg(long)]
    pub(crate) no_path_resolution: bool,
    /// Write to this file
    #[arg(short, long)]
    pub(crate) output: Option<String>,
    /// Print only the profile names
    #[arg(long)]
    pub(crate) profiles: bool,
    /// Only validate the configuration, without printing it
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Pin image tags to digests
    #[arg(long)]
    pub(crate) resolve_image_digests: bool,
    /// Print only the service names
    #[arg(long)]
    pub(crate) services: bool,
    /// Print only the variables that the files use, with their defaults
    #[arg(long)]
    pub(crate) variables: bool,
    /// Print only the volume names
    #[arg(long)]
    pub(crate) volumes: bool,
    /// Services to show (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) names: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct EventsFlags {
    /// Print one JSON object per event
    #[arg(long)]
    pub(crate) json: bool,
    /// Show events since a timestamp, or a duration such as 10m
    #[arg(long, default_value = "")]
    pub(crate) since: String,
    /// Stream events until this timestamp
    #[arg(long, default_value = "")]
    pub(crate) until: String,
    /// Services to show events for (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct ExportFlags {
    /// Index of the container if the service has several replicas
    #[arg(long, default_value_t = 0)]
    pub(crate) index: u64,
    /// File to write instead of standard output
    #[arg(short, long)]
    pub(crate) output: Option<String>,
    /// Name of the service in the compose file
    pub(crate) service: String,
}

#[derive(Args, Debug)]
pub(crate) struct ImagesFlags {
    /// Output format: table or json
    #[arg(long, default_value = "")]
    pub(crate) format: String,
    /// Only show image IDs
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Services whose images to list (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct LogsFlags {
    /// Follow the log output
    #[arg(short, long)]
    pub(crate) follow: bool,
    /// Index of the container if the service has several replicas
    #[arg(long, default_value_t = 0)]
    pub(crate) index: u64,
    /// Do not colour the output
    #[arg(long)]
    pub(crate) no_color: bool,
    /// Do not prefix lines with the container name
    #[arg(long)]
    pub(crate) no_log_prefix: bool,
    /// Show logs since a timestamp, or a duration such as 10m
    #[arg(long, default_value = "")]
    pub(crate) since: String,
    /// Number of lines to show from the end of the logs, or "all"
    #[arg(short = 'n', long, default_value = "all")]
    pub(crate) tail: String,
    /// Show timestamps
    #[arg(short, long)]
    pub(crate) timestamps: bool,
    /// Show logs before this timestamp
    #[arg(long, default_value = "")]
    pub(crate) until: String,
    /// Services to show logs for (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct LsFlags {
    /// Include stopped projects
    #[arg(short, long)]
    pub(crate) all: bool,
    /// Filter by name=PATTERN (repeatable)
    #[arg(long)]
    pub(crate) filter: Vec<String>,
    /// Output format: table or json
    #[arg(long, default_value = "")]
    pub(crate) format: String,
    /// Only show project names
    #[arg(short, long)]
    pub(crate) quiet: bool,
}

#[derive(Args, Debug)]
pub(crate) struct PortFlags {
    /// Index of the container if the service has several replicas
    #[arg(long, default_value_t = 0)]
    pub(crate) index: u64,
    /// Protocol of the port: tcp or udp
    #[arg(long, default_value = "tcp")]
    pub(crate) protocol: String,
    /// Name of the service in the compose file
    pub(crate) service: String,
    /// Port inside the container
    pub(crate) private_port: u16,
}

#[derive(Args, Debug)]
pub(crate) struct PsFlags {
    /// Include stopped containers and those created by the run command
    #[arg(short, long)]
    pub(crate) all: bool,
    /// Filter by status=STATE
    #[arg(long)]
    pub(crate) filter: Option<String>,
    /// Output format: table, json or a Go template
    #[arg(long, default_value = "")]
    pub(crate) format: String,
    /// Do not truncate the output
    #[arg(long)]
    pub(crate) no_trunc: bool,
    /// Include containers of services that the files do not define (default: true)
    #[arg(long, default_value_t = true)]
    pub(crate) orphans: bool,
    /// Only show container IDs
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Only show service names
    #[arg(long)]
    pub(crate) services: bool,
    /// Only show containers in this state (repeatable)
    #[arg(long)]
    pub(crate) status: Vec<String>,
    /// Services whose containers to list (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) names: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct StatsFlags {
    /// Include stopped containers
    #[arg(short, long)]
    pub(crate) all: bool,
    /// Output format: "table", "table TEMPLATE", "json" or a Go template
    #[arg(long, default_value = "")]
    pub(crate) format: String,
    /// Print one sample instead of streaming
    #[arg(long)]
    pub(crate) no_stream: bool,
    /// Do not truncate IDs
    #[arg(long)]
    pub(crate) no_trunc: bool,
    /// Services to show statistics for (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct VersionFlags {
    /// Output format: pretty or json
    #[arg(short, long, default_value = "pretty")]
    pub(crate) format: String,
    /// Only show the version number
    #[arg(long)]
    pub(crate) short: bool,
}

#[derive(Args, Debug)]
pub(crate) struct VolumesFlags {
    /// Output format: "table", "table TEMPLATE", "json" or a Go template
    #[arg(long, default_value = "")]
    pub(crate) format: String,
    /// Only show volume names
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Services whose volumes to list (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}
