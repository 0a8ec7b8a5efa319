//! Flags of the `image` subcommands.

use super::build_limits::BuildLimitFlags;
use super::{InspectFlags, ListFlags, PruneFlags};
use clap::{Args, Subcommand};

#[derive(Subcommand, Debug)]
pub(crate) enum ImageCommand {
    /// Build an image from a Dockerfile
    Build(Box<ImageBuildFlags>),
    /// Show the history of an image
    History(HistoryFlags),
    /// Create an image from a root filesystem tarball
    Import(ImportFlags),
    /// Show detailed information about images
    Inspect(ImageInspectFlags),
    /// Load images from a tar archive or standard input
    Load(LoadFlags),
    /// List images
    #[command(visible_alias = "list")]
    Ls(ImageListFlags),
    /// Remove unused images
    Prune(PruneFlags),
    /// Download an image from a registry
    Pull(PullFlags),
    /// Upload an image to a registry
    Push(PushFlags),
    /// Remove images
    #[command(visible_alias = "remove")]
    Rm(RmiFlags),
    /// Save images to a tar archive
    Save(SaveFlags),
    /// Add a tag to an image
    Tag(TagFlags),
}

#[derive(Args, Debug)]
pub(crate) struct ImageBuildFlags {
    /// Name of the image (name:tag, repeatable)
    #[arg(short, long)]
    pub(crate) tag: Vec<String>,
    /// Dockerfile (default: Dockerfile in the context)
    #[arg(short, long)]
    pub(crate) file: Option<String>,
    /// Set a build argument
    #[arg(long)]
    pub(crate) build_arg: Vec<String>,
    /// Set a label
    #[arg(long)]
    pub(crate) label: Vec<String>,
    /// Build only up to this stage
    #[arg(long, default_value = "")]
    pub(crate) target: String,
    /// Do not use the build cache
    #[arg(long)]
    pub(crate) no_cache: bool,
    /// Use this image as a cache source (repeatable)
    #[arg(long)]
    pub(crate) cache_from: Vec<String>,
    /// Secret for RUN --mount=type=secret (id=NAME,src=FILE or id=NAME,env=VARIABLE; repeatable)
    #[arg(long)]
    pub(crate) secret: Vec<String>,
    /// SSH agent for RUN --mount=type=ssh (default, or ID=SOCKET; repeatable)
    #[arg(long)]
    pub(crate) ssh: Vec<String>,
    /// Progress output: auto, plain, tty or classic
    #[arg(long, default_value = "auto")]
    pub(crate) progress: String,
    /// Always pull base images, even if they exist locally
    #[arg(long)]
    pub(crate) pull: bool,
    /// Print only the image's id
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Network of RUN steps
    #[arg(long, default_value = "")]
    pub(crate) network: String,
    /// Add a line to /etc/hosts of RUN steps
    #[arg(long)]
    pub(crate) add_host: Vec<String>,
    /// Write the image's id to this file
    #[arg(long)]
    pub(crate) iidfile: Option<String>,
    /// Keep the context on the daemon under this name, and send only what has changed since the last build
    #[arg(long, hide = true)]
    pub(crate) context_cache: Option<String>,
    /// Target platform (os/arch), or a comma-separated list
    #[arg(long, default_value = "")]
    pub(crate) platform: String,
    /// Memory limit of RUN steps
    #[arg(short, long)]
    pub(crate) memory: Option<String>,
    /// CPU shares of RUN steps (relative weight)
    #[arg(short, long, default_value_t = 0)]
    pub(crate) cpu_shares: i64,
    /// Remove intermediate containers; has no effect, because they are never kept (default: true)
    #[arg(long, default_value_t = true)]
    pub(crate) rm: bool,
    /// Remove intermediate containers even after a failed step
    #[arg(long)]
    pub(crate) force_rm: bool,
    /// Size of /dev/shm of RUN steps
    #[arg(long)]
    pub(crate) shm_size: Option<String>,
    /// Lint the Dockerfile instead of building
    #[arg(long)]
    pub(crate) check: bool,
    /// Write the result to a directory, or as type=TYPE,dest=PATH (local, tar, docker, oci; - is standard output; repeatable)
    #[arg(short, long)]
    pub(crate) output: Vec<String>,
    /// Push the image's tags after building
    #[arg(long)]
    pub(crate) push: bool,
    /// Store the image in the daemon (the default without --output)
    #[arg(long)]
    pub(crate) load: bool,
    /// Named context for FROM and --from (NAME=DIR, NAME=docker-image://IMAGE or NAME=ADDRESS; repeatable)
    #[arg(long)]
    pub(crate) build_context: Vec<String>,
    #[command(flatten)]
    pub(crate) limits: BuildLimitFlags,
    #[command(flatten)]
    pub(crate) buildx: super::buildx::BuildxFlags,
    /// Build context: a directory, the URL of a Git repository or an archive, or - for standard input
    pub(crate) context: String,
}

#[derive(Args, Debug)]
pub(crate) struct ImageInspectFlags {
    /// Use only this platform of the image (os/arch)
    #[arg(long, default_value = "")]
    pub(crate) platform: String,
    #[command(flatten)]
    pub(crate) inspect: InspectFlags,
}

#[derive(Args, Debug)]
pub(crate) struct PullFlags {
    /// Pull all tags of the repository
    #[arg(short, long)]
    pub(crate) all_tags: bool,
    /// Print only the image's name
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Platform of the image (os/arch)
    #[arg(long, default_value = "")]
    pub(crate) platform: String,
    /// Skip image signature verification (signatures are never verified)
    #[arg(long, default_value_t = true)]
    pub(crate) disable_content_trust: bool,
    /// Image with its tag or digest (default tag: latest)
    pub(crate) image: String,
}

#[derive(Args, Debug)]
pub(crate) struct PushFlags {
    /// Push all tags of the repository
    #[arg(short, long)]
    pub(crate) all_tags: bool,
    /// Suppress progress output
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Use only this platform of the image (os/arch)
    #[arg(long, default_value = "")]
    pub(crate) platform: String,
    /// Skip image signature verification (signatures are never verified)
    #[arg(long, default_value_t = true)]
    pub(crate) disable_content_trust: bool,
    /// Image to push, with its registry in the name
    pub(crate) image: String,
}

#[derive(Args)]
pub(crate) struct LoginFlags {
    /// User name
    #[arg(short, long)]
    pub(crate) username: Option<String>,
    /// Password (visible to other users in the process list)
    #[arg(short, long, conflicts_with = "password_stdin")]
    pub(crate) password: Option<String>,
    /// Take the password from standard input
    #[arg(long)]
    pub(crate) password_stdin: bool,
    /// Registry (host[:port])
    #[arg(default_value = "")]
    pub(crate) server: String,
}

impl std::fmt::Debug for LoginFlags {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Login").field("server", &self.server).finish_non_exhaustive()
    }
}

#[derive(Args, Debug)]
pub(crate) struct LogoutFlags {
    /// Registry (host[:port])
    #[arg(default_value = "")]
    pub(crate) server: String,
}

#[derive(Args, Debug)]
pub(crate) struct ImageListFlags {
    /// List the images of all live nodes, and which nodes have them
    #[arg(long, conflicts_with_all = ["filter", "digests"])]
    pub(crate) swarm: bool,
    /// Include intermediate images
    #[arg(short, long)]
    pub(crate) all: bool,
    /// Show digests
    #[arg(long)]
    pub(crate) digests: bool,
    /// List images as a tree (not supported)
    #[arg(long)]
    pub(crate) tree: bool,
    #[command(flatten)]
    pub(crate) list: ListFlags,
    /// Show only this repository (name or name:tag)
    pub(crate) repository: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct HistoryFlags {
    /// Print sizes and times in human-readable form (default: true)
    #[arg(short = 'H', long, default_value_t = true)]
    pub(crate) human: bool,
    /// Output format: "table", "json" or a Go template
    #[arg(long, default_value = "")]
    pub(crate) format: String,
    /// Only show IDs
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Do not truncate the output
    #[arg(long)]
    pub(crate) no_trunc: bool,
    /// Use only this platform of the image (os/arch)
    #[arg(long, default_value = "")]
    pub(crate) platform: String,
    /// Image by name or id
    pub(crate) image: String,
}

#[derive(Args, Debug)]
pub(crate) struct ImportFlags {
    /// Dockerfile instruction for the image's config (repeatable)
    #[arg(short, long)]
    pub(crate) change: Vec<String>,
    /// Commit message
    #[arg(short, long, default_value = "")]
    pub(crate) message: String,
    /// Platform of the image (os/arch)
    #[arg(long, default_value = "")]
    pub(crate) platform: String,
    /// Tar file, or - for standard input
    pub(crate) file: String,
    /// Name of the image
    pub(crate) reference: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct LoadFlags {
    /// Read from this tar file instead of standard input
    #[arg(short, long)]
    pub(crate) input: Option<String>,
    /// Suppress progress output
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Use only this platform of the image (os/arch)
    #[arg(long, default_value = "")]
    pub(crate) platform: String,
}

#[derive(Args, Debug)]
pub(crate) struct SaveFlags {
    /// Write to this file instead of standard output
    #[arg(short, long)]
    pub(crate) output: Option<String>,
    /// Use only this platform of the image (os/arch)
    #[arg(long, default_value = "")]
    pub(crate) platform: String,
    /// Images by name or id
    #[arg(required = true, value_name = "IMAGE")]
    pub(crate) images: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct RmiFlags {
    /// Remove the image even if containers or other tags refer to it
    #[arg(short, long)]
    pub(crate) force: bool,
    /// Keep untagged parent images
    #[arg(long)]
    pub(crate) no_prune: bool,
    /// Use only this platform of the image (os/arch)
    #[arg(long, default_value = "")]
    pub(crate) platform: String,
    /// Images by name or id
    #[arg(required = true, value_name = "IMAGE")]
    pub(crate) images: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct TagFlags {
    /// Image by name or id
    pub(crate) source: String,
    /// New name of the image
    pub(crate) target: String,
}

#[derive(Args, Debug)]
pub(crate) struct SearchFlags {
    /// Maximum number of results
    #[arg(long, default_value_t = 25)]
    pub(crate) limit: u32,
    /// Filter by key=value (stars, is-official; repeatable)
    #[arg(short, long)]
    pub(crate) filter: Vec<String>,
    /// Output format: "table", "table TEMPLATE", "json" or a Go template
    #[arg(long, default_value = "")]
    pub(crate) format: String,
    /// Do not truncate the output
    #[arg(long)]
    pub(crate) no_trunc: bool,
    /// Text to search for in image names
    pub(crate) term: String,
}
