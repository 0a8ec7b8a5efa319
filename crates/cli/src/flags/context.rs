//! Flags of the `context` subcommands, which manage named daemon endpoints.

use clap::{Args, Subcommand};

#[derive(Subcommand, Debug)]
pub(crate) enum ContextCommand {
    /// Create a context
    Create(ContextCreateFlags),
    /// Write a context as a tar archive
    Export(ExportFlags),
    /// Read a context from a tar archive
    Import(ImportFlags),
    /// Show detailed information about contexts
    Inspect(ContextInspectFlags),
    /// List contexts
    #[command(visible_alias = "list")]
    Ls(LsFlags),
    /// Remove contexts
    #[command(visible_alias = "remove")]
    Rm(RmFlags),
    /// Print the name of the current context
    Show,
    /// Change a context
    Update(UpdateFlags),
    /// Make a context the current one
    Use(UseFlags),
}

/// The settings of a context.
#[derive(Args, Debug)]
pub(crate) struct ContextSettingsFlags {
    /// Description of the context
    #[arg(long)]
    pub(crate) description: Option<String>,
    /// Daemon endpoint (host=ADDRESS; ca=FILE, cert=FILE, key=FILE, skip-tls-verify=BOOL; from=CONTEXT)
    #[arg(long)]
    pub(crate) docker: Vec<String>,
    /// Address of another manager, used when the endpoint does not respond (repeatable; replaces the previous list)
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) manager: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct ContextCreateFlags {
    #[command(flatten)]
    pub(crate) settings: ContextSettingsFlags,
    /// Copy the settings of this existing context
    #[arg(long, default_value = "")]
    pub(crate) from: String,
    /// Name of the new context
    pub(crate) name: String,
}

#[derive(Args, Debug)]
pub(crate) struct UpdateFlags {
    #[command(flatten)]
    pub(crate) settings: ContextSettingsFlags,
    /// Name of the context to update
    pub(crate) name: String,
}

#[derive(Args, Debug)]
pub(crate) struct ExportFlags {
    /// Name of the context to export
    pub(crate) name: String,
    /// File to write, or - for standard output (default: NAME.dockercontext)
    pub(crate) file: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct ImportFlags {
    /// Name for the imported context
    pub(crate) name: String,
    /// File to read, or - for standard input
    pub(crate) file: String,
}

#[derive(Args, Debug)]
pub(crate) struct ContextInspectFlags {
    /// Output format: a Go template or "json"
    #[arg(short, long, default_value = "")]
    pub(crate) format: String,
    /// Contexts to inspect (default: the current context)
    pub(crate) names: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct LsFlags {
    /// Output format: "table", "table TEMPLATE", "json" or a Go template
    #[arg(long, default_value = "")]
    pub(crate) format: String,
    /// Only show context names
    #[arg(short, long)]
    pub(crate) quiet: bool,
}

#[derive(Args, Debug)]
pub(crate) struct RmFlags {
    /// Remove a context even if it is in use
    #[arg(short, long)]
    pub(crate) force: bool,
    /// Names of the contexts to remove
    #[arg(required = true, value_name = "CONTEXT")]
    pub(crate) names: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct UseFlags {
    /// Name of the context, or "default" for the local daemon
    pub(crate) name: String,
}
