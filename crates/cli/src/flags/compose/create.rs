//! Flags of the compose subcommands that build images and create or replace containers.

use clap::Args;

#[derive(Args, Debug, Default)]
pub(crate) struct ComposeBuildFlags {
    /// Set a build argument (repeatable)
    #[arg(long)]
    pub(crate) build_arg: Vec<String>,
    /// Builder to use (only the daemon's own builder exists)
    #[arg(long, default_value = "")]
    pub(crate) builder: String,
    /// Lint the Dockerfiles instead of building
    #[arg(long)]
    pub(crate) check: bool,
    /// Compress the build contexts in transit (unnecessary for a local daemon)
    #[arg(long, hide = true)]
    pub(crate) compress: bool,
    /// Remove the containers of failed steps (no effect: they are never kept)
    #[arg(long, hide = true)]
    pub(crate) force_rm: bool,
    /// Memory limit of RUN steps
    #[arg(short, long)]
    pub(crate) memory: Option<String>,
    /// Do not use the build cache
    #[arg(long)]
    pub(crate) no_cache: bool,
    /// Keep intermediate containers (no effect: they are never kept)
    #[arg(long, hide = true)]
    pub(crate) no_rm: bool,
    /// Build images in parallel (accepted for compatibility; has no effect)
    #[arg(long, hide = true, default_value_t = true)]
    pub(crate) parallel: bool,
    /// Print the equivalent "docker buildx bake" file instead of building
    #[arg(long)]
    pub(crate) print: bool,
    /// Progress output: auto, plain or tty
    #[arg(long, hide = true, default_value = "")]
    pub(crate) progress: String,
    /// Add build provenance (no effect: the image history records it)
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "")]
    pub(crate) provenance: String,
    /// Always pull base images, even if they exist locally
    #[arg(long)]
    pub(crate) pull: bool,
    /// Push the images after building
    #[arg(long)]
    pub(crate) push: bool,
    /// Only print errors
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Add a software bill of materials to the image (not supported)
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "")]
    pub(crate) sbom: String,
    /// SSH agent for RUN --mount=type=ssh (default, or ID=SOCKET; repeatable)
    #[arg(long)]
    pub(crate) ssh: Vec<String>,
    /// Also build the images of dependencies
    #[arg(long)]
    pub(crate) with_dependencies: bool,
    /// Services to build (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

/// Flags that control how containers are created and replaced.
#[derive(Args, Debug, Default, Clone)]
pub(crate) struct ContainerCreationFlags {
    /// Build images first
    #[arg(long)]
    pub(crate) build: bool,
    /// Recreate containers even if their configuration is unchanged
    #[arg(long, conflicts_with = "no_recreate")]
    pub(crate) force_recreate: bool,
    /// Never build images
    #[arg(long, conflicts_with = "build")]
    pub(crate) no_build: bool,
    /// Do not recreate existing containers, even if their configuration changed
    #[arg(long)]
    pub(crate) no_recreate: bool,
    /// Image pull policy: always, missing or never
    #[arg(long)]
    pub(crate) pull: Option<String>,
    /// Suppress build output
    #[arg(long)]
    pub(crate) quiet_build: bool,
    /// Suppress pull progress
    #[arg(long)]
    pub(crate) quiet_pull: bool,
    /// Remove containers of services that are not in the compose files (also COMPOSE_REMOVE_ORPHANS)
    #[arg(long)]
    pub(crate) remove_orphans: bool,
    /// Scale SERVICE to NUMBER containers (repeatable)
    #[arg(long, value_name = "SERVICE=NUMBER")]
    pub(crate) scale: Vec<String>,
    /// Answer yes to all prompts, including recreating a changed volume and losing its data
    #[arg(short, long)]
    pub(crate) yes: bool,
}

#[derive(Args, Debug)]
pub(crate) struct ComposeCreateFlags {
    #[command(flatten)]
    pub(crate) making: ContainerCreationFlags,
    /// Services to create (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct UpFlags {
    #[command(flatten)]
    pub(crate) making: ContainerCreationFlags,
    /// Stop all containers when any container stops
    #[arg(long, conflicts_with = "detach")]
    pub(crate) abort_on_container_exit: bool,
    /// Stop all containers when any container fails
    #[arg(long, conflicts_with_all = ["detach", "abort_on_container_exit"])]
    pub(crate) abort_on_container_failure: bool,
    /// Recreate dependencies even if they are unchanged
    #[arg(long, conflicts_with = "no_recreate")]
    pub(crate) always_recreate_deps: bool,
    /// Show only the output of this service (repeatable)
    #[arg(long, conflicts_with_all = ["detach", "attach_dependencies"])]
    pub(crate) attach: Vec<String>,
    /// Also show the output of dependencies
    #[arg(long, conflicts_with = "detach")]
    pub(crate) attach_dependencies: bool,
    /// Run in the background
    #[arg(short, long)]
    pub(crate) detach: bool,
    /// Exit with this service's exit code; implies --abort-on-container-exit
    #[arg(long, value_name = "SERVICE", conflicts_with = "detach")]
    pub(crate) exit_code_from: Option<String>,
    /// Show keyboard shortcuts (no effect: only Ctrl-C is supported)
    #[arg(long)]
    pub(crate) menu: bool,
    /// Do not show the output of this service (repeatable)
    #[arg(long, conflicts_with = "detach")]
    pub(crate) no_attach: Vec<String>,
    /// Do not colour the output
    #[arg(long)]
    pub(crate) no_color: bool,
    /// Do not create or start dependencies
    #[arg(long)]
    pub(crate) no_deps: bool,
    /// Do not prefix lines with the container name
    #[arg(long)]
    pub(crate) no_log_prefix: bool,
    /// Create the containers without starting them
    #[arg(long)]
    pub(crate) no_start: bool,
    /// Recreate anonymous volumes instead of reusing those of the previous containers
    #[arg(short = 'V', long)]
    pub(crate) renew_anon_volumes: bool,
    /// Seconds to wait before sending SIGKILL when stopping containers
    #[arg(short, long)]
    pub(crate) timeout: Option<i64>,
    /// Show timestamps
    #[arg(long)]
    pub(crate) timestamps: bool,
    /// Wait until the services are running and healthy; implies --detach
    #[arg(long)]
    pub(crate) wait: bool,
    /// Maximum number of seconds for --wait
    #[arg(long)]
    pub(crate) wait_timeout: Option<u64>,
    /// Watch files, and sync, rebuild or restart services when they change
    #[arg(short, long, conflicts_with_all = ["detach", "wait"])]
    pub(crate) watch: bool,
    /// Services to start, with their dependencies (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct StartFlags {
    /// Wait until the services are running and healthy
    #[arg(long)]
    pub(crate) wait: bool,
    /// Maximum number of seconds for --wait
    #[arg(long)]
    pub(crate) wait_timeout: Option<u64>,
    /// Services to start (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct ScaleFlags {
    /// Do not create or start dependencies
    #[arg(long)]
    pub(crate) no_deps: bool,
    /// Services to scale, each with its number of containers
    #[arg(required = true, value_name = "SERVICE=NUMBER")]
    pub(crate) numbers: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct WatchFlags {
    /// Do not build and start the services first
    #[arg(long)]
    pub(crate) no_up: bool,
    /// Remove dangling images after a rebuild (default: true)
    #[arg(long, default_value_t = true)]
    pub(crate) prune: bool,
    /// Suppress build output
    #[arg(long)]
    pub(crate) quiet: bool,
    /// Services to watch (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct PullFlags {
    /// Continue if an image cannot be pulled
    #[arg(long)]
    pub(crate) ignore_pull_failures: bool,
    /// Skip images that can be built
    #[arg(long)]
    pub(crate) ignore_buildable: bool,
    /// Also pull the images of dependencies
    #[arg(long)]
    pub(crate) include_deps: bool,
    /// Pull images one at a time (no effect, because this is the only mode)
    #[arg(long, hide = true)]
    pub(crate) no_parallel: bool,
    /// Pull images in parallel (accepted for compatibility; has no effect)
    #[arg(long, hide = true, default_value_t = true)]
    pub(crate) parallel: bool,
    /// Image pull policy: missing or always
    #[arg(long, default_value = "always")]
    pub(crate) policy: String,
    /// Suppress progress output
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Services whose images to pull (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct PushFlags {
    /// Continue if an image cannot be pushed
    #[arg(long)]
    pub(crate) ignore_push_failures: bool,
    /// Also push the images of dependencies
    #[arg(long)]
    pub(crate) include_deps: bool,
    /// Suppress progress output
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Services whose images to push (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct RunFlags {
    /// Build images first
    #[arg(long)]
    pub(crate) build: bool,
    /// Add a capability (repeatable)
    #[arg(long)]
    pub(crate) cap_add: Vec<String>,
    /// Drop a capability (repeatable)
    #[arg(long)]
    pub(crate) cap_drop: Vec<String>,
    /// Run in the background and print the container's ID
    #[arg(short, long)]
    pub(crate) detach: bool,
    /// Replace the image's entrypoint
    #[arg(long)]
    pub(crate) entrypoint: Option<String>,
    /// Set an environment variable (repeatable)
    #[arg(short, long)]
    pub(crate) env: Vec<String>,
    /// File of environment variables (repeatable)
    #[arg(long, value_name = "FILE")]
    pub(crate) env_from_file: Vec<String>,
    /// Keep standard input open (default: true)
    #[arg(short, long, default_value_t = true)]
    pub(crate) interactive: bool,
    /// Set a label (repeatable)
    #[arg(short, long)]
    pub(crate) label: Vec<String>,
    /// Name of the container
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// Do not allocate a pseudo-TTY
    #[arg(short = 'T', long = "no-tty", visible_alias = "no-TTY")]
    pub(crate) no_tty: bool,
    /// Do not start the service's dependencies
    #[arg(long)]
    pub(crate) no_deps: bool,
    /// Publish a port (repeatable)
    #[arg(short, long)]
    pub(crate) publish: Vec<String>,
    /// Image pull policy: always, missing or never
    #[arg(long)]
    pub(crate) pull: Option<String>,
    /// Only print the command's own output
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Suppress build output
    #[arg(long)]
    pub(crate) quiet_build: bool,
    /// Suppress pull progress
    #[arg(long)]
    pub(crate) quiet_pull: bool,
    /// Remove containers of services that are not in the compose files
    #[arg(long)]
    pub(crate) remove_orphans: bool,
    /// Remove the container when it exits
    #[arg(long)]
    pub(crate) rm: bool,
    /// Publish the service's ports
    #[arg(short = 'P', long)]
    pub(crate) service_ports: bool,
    /// Allocate a pseudo-TTY if run from a terminal (default: true)
    #[arg(short, long, default_value_t = true)]
    pub(crate) tty: bool,
    /// Use the service's network aliases
    #[arg(long)]
    pub(crate) use_aliases: bool,
    /// User (name|uid[:group|gid])
    #[arg(short, long)]
    pub(crate) user: Option<String>,
    /// Mount a volume or a host directory (repeatable)
    #[arg(short, long)]
    pub(crate) volume: Vec<String>,
    /// Working directory
    #[arg(short, long)]
    pub(crate) workdir: Option<String>,
    /// Service, command and its arguments
    #[arg(required = true, trailing_var_arg = true, value_names = ["SERVICE", "COMMAND"])]
    pub(crate) words: Vec<String>,
}
