//! Verbs that look at a project and change nothing.

use clap::Args;

#[derive(Args, Debug)]
pub(crate) struct Attach {
    /// Keys that detach
    #[arg(long, default_value = "")]
    pub(crate) detach_keys: String,
    /// Number of the container
    #[arg(long, default_value_t = 0)]
    pub(crate) index: u64,
    /// Leave standard input alone
    #[arg(long)]
    pub(crate) no_stdin: bool,
    /// Pass signals on to the process (default: true)
    #[arg(long, default_value_t = true)]
    pub(crate) sig_proxy: bool,
    /// Service by its name in the file
    pub(crate) service: String,
}

#[derive(Args, Debug)]
pub(crate) struct Commit {
    /// Author of the image
    #[arg(short, long, default_value = "")]
    pub(crate) author: String,
    /// Apply a Dockerfile instruction (repeatable)
    #[arg(short, long)]
    pub(crate) change: Vec<String>,
    /// Number of the container
    #[arg(long, default_value_t = 0)]
    pub(crate) index: u64,
    /// Commit message
    #[arg(short, long, default_value = "")]
    pub(crate) message: String,
    /// Pause the container meanwhile (default: true)
    #[arg(short, long, default_value_t = true)]
    pub(crate) pause: bool,
    /// Service by its name in the file
    pub(crate) service: String,
    /// REPOSITORY[:TAG]
    pub(crate) reference: Option<String>,
}

#[derive(Args, Debug, Default)]
pub(crate) struct Config {
    /// Only the variables that the files are read with
    #[arg(long)]
    pub(crate) environment: bool,
    /// yaml or json
    #[arg(long, default_value = "yaml")]
    pub(crate) format: String,
    /// The hash of each service, of all with "*"
    #[arg(long)]
    pub(crate) hash: Option<String>,
    /// Only the images' names
    #[arg(long)]
    pub(crate) images: bool,
    /// Print a file that only sets the images' digests, to lay over the others
    #[arg(long)]
    pub(crate) lock_image_digests: bool,
    /// Only the models' names
    #[arg(long)]
    pub(crate) models: bool,
    /// Only the networks' names
    #[arg(long)]
    pub(crate) networks: bool,
    /// Take references to what is not defined
    #[arg(long)]
    pub(crate) no_consistency: bool,
    /// Leave files of variables of services as they are
    #[arg(long)]
    pub(crate) no_env_resolution: bool,
    /// Leave variables as they are
    #[arg(long)]
    pub(crate) no_interpolate: bool,
    /// Leave out what the files do not say
    #[arg(long)]
    pub(crate) no_normalize: bool,
    /// Leave relative paths as they are
    #[arg(long)]
    pub(crate) no_path_resolution: bool,
    /// Write to this file
    #[arg(short, long)]
    pub(crate) output: Option<String>,
    /// Only the profiles' names
    #[arg(long)]
    pub(crate) profiles: bool,
    /// Only check
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Name images by their digests
    #[arg(long)]
    pub(crate) resolve_image_digests: bool,
    /// Only the services' names
    #[arg(long)]
    pub(crate) services: bool,
    /// Only the variables that the files use, and what stands for them
    #[arg(long)]
    pub(crate) variables: bool,
    /// Only the volumes' names
    #[arg(long)]
    pub(crate) volumes: bool,
    /// Services (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) names: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct Events {
    /// One JSON object a line
    #[arg(long)]
    pub(crate) json: bool,
    /// Since (a time, or a span such as 10m)
    #[arg(long, default_value = "")]
    pub(crate) since: String,
    /// Until
    #[arg(long, default_value = "")]
    pub(crate) until: String,
    /// Services (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct Export {
    /// Number of the container
    #[arg(long, default_value_t = 0)]
    pub(crate) index: u64,
    /// File to write instead of standard output
    #[arg(short, long)]
    pub(crate) output: Option<String>,
    /// Service by its name in the file
    pub(crate) service: String,
}

#[derive(Args, Debug)]
pub(crate) struct Images {
    /// table or json
    #[arg(long, default_value = "")]
    pub(crate) format: String,
    /// Only ids
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Services (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct Logs {
    /// Go on as lines are written
    #[arg(short, long)]
    pub(crate) follow: bool,
    /// Number of the container
    #[arg(long, default_value_t = 0)]
    pub(crate) index: u64,
    /// No colours
    #[arg(long)]
    pub(crate) no_color: bool,
    /// No names before the lines
    #[arg(long)]
    pub(crate) no_log_prefix: bool,
    /// Only since (a time, or a span such as 10m)
    #[arg(long, default_value = "")]
    pub(crate) since: String,
    /// Last lines only, or "all"
    #[arg(short = 'n', long, default_value = "all")]
    pub(crate) tail: String,
    /// Show times
    #[arg(short, long)]
    pub(crate) timestamps: bool,
    /// Only until
    #[arg(long, default_value = "")]
    pub(crate) until: String,
    /// Services (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct Ls {
    /// Stopped ones too
    #[arg(short, long)]
    pub(crate) all: bool,
    /// Only name=PATTERN (repeatable)
    #[arg(long)]
    pub(crate) filter: Vec<String>,
    /// table or json
    #[arg(long, default_value = "")]
    pub(crate) format: String,
    /// Only names
    #[arg(short, long)]
    pub(crate) quiet: bool,
}

#[derive(Args, Debug)]
pub(crate) struct Port {
    /// Number of the container
    #[arg(long, default_value_t = 0)]
    pub(crate) index: u64,
    /// tcp or udp
    #[arg(long, default_value = "tcp")]
    pub(crate) protocol: String,
    /// Service by its name in the file
    pub(crate) service: String,
    /// Port inside of its container
    pub(crate) private_port: u16,
}

#[derive(Args, Debug)]
pub(crate) struct Ps {
    /// Stopped ones and one-off runs too
    #[arg(short, long)]
    pub(crate) all: bool,
    /// Only status=STATE
    #[arg(long)]
    pub(crate) filter: Option<String>,
    /// table, json or a Go template
    #[arg(long, default_value = "")]
    pub(crate) format: String,
    /// Do not shorten
    #[arg(long)]
    pub(crate) no_trunc: bool,
    /// Include containers of services that the files do not define (default: true)
    #[arg(long, default_value_t = true)]
    pub(crate) orphans: bool,
    /// Only ids
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Only the services' names
    #[arg(long)]
    pub(crate) services: bool,
    /// Only those in this state (repeatable)
    #[arg(long)]
    pub(crate) status: Vec<String>,
    /// Services (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) names: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct Stats {
    /// Stopped containers too
    #[arg(short, long)]
    pub(crate) all: bool,
    /// "table", "table TEMPLATE", "json" or a Go template
    #[arg(long, default_value = "")]
    pub(crate) format: String,
    /// One reading only
    #[arg(long)]
    pub(crate) no_stream: bool,
    /// Do not shorten ids
    #[arg(long)]
    pub(crate) no_trunc: bool,
    /// Services (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct Version {
    /// pretty or json
    #[arg(short, long, default_value = "pretty")]
    pub(crate) format: String,
    /// Only the number
    #[arg(long)]
    pub(crate) short: bool,
}

#[derive(Args, Debug)]
pub(crate) struct Volumes {
    /// "table", "table TEMPLATE", "json" or a Go template
    #[arg(long, default_value = "")]
    pub(crate) format: String,
    /// Only names
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Services (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}
