//! Verbs on contexts: daemons by name.

use clap::{Args, Subcommand};

#[derive(Subcommand, Debug)]
pub(crate) enum Context {
    /// Create a context
    Create(Create),
    /// Write a context as a tar archive
    Export(Export),
    /// Read a context from a tar archive
    Import(Import),
    /// Show everything known of contexts
    Inspect(Inspect),
    /// List contexts
    #[command(visible_alias = "list")]
    Ls(Ls),
    /// Remove contexts
    #[command(visible_alias = "remove")]
    Rm(Rm),
    /// Print the name of the current context
    Show,
    /// Change a context
    Update(Update),
    /// Make a context the current one
    Use(Use),
}

/// The settings of a context.
#[derive(Args, Debug)]
pub(crate) struct Settings {
    /// Description
    #[arg(long)]
    pub(crate) description: Option<String>,
    /// The daemon (host=ADDRESS; ca=FILE, cert=FILE, key=FILE, skip-tls-verify=BOOL; from=CONTEXT)
    #[arg(long)]
    pub(crate) docker: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct Create {
    #[command(flatten)]
    pub(crate) settings: Settings,
    /// Begin with this context
    #[arg(long, default_value = "")]
    pub(crate) from: String,
    /// Name of the new context
    pub(crate) name: String,
}

#[derive(Args, Debug)]
pub(crate) struct Update {
    #[command(flatten)]
    pub(crate) settings: Settings,
    /// Context
    pub(crate) name: String,
}

#[derive(Args, Debug)]
pub(crate) struct Export {
    /// Context
    pub(crate) name: String,
    /// File, or - for standard output (default: NAME.dockercontext)
    pub(crate) file: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct Import {
    /// Name that it gets here
    pub(crate) name: String,
    /// File, or - for standard input
    pub(crate) file: String,
}

#[derive(Args, Debug)]
pub(crate) struct Inspect {
    /// Go template, or "json"
    #[arg(short, long, default_value = "")]
    pub(crate) format: String,
    /// Contexts; the current one when none is named
    pub(crate) names: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct Ls {
    /// "table", "table TEMPLATE", "json" or a Go template
    #[arg(long, default_value = "")]
    pub(crate) format: String,
    /// Only names
    #[arg(short, long)]
    pub(crate) quiet: bool,
}

#[derive(Args, Debug)]
pub(crate) struct Rm {
    /// Also the one in use
    #[arg(short, long)]
    pub(crate) force: bool,
    /// Contexts
    #[arg(required = true, value_name = "CONTEXT")]
    pub(crate) names: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct Use {
    /// Context, or default for this machine's daemon
    pub(crate) name: String,
}
