//! Flags of the `env` subcommands.

use super::stack::RolloutFlags;
use clap::{Args, Subcommand};

#[derive(Subcommand, Debug)]
pub(crate) enum EnvCommand {
    /// Set the variables of an env file, and deploy the change
    Import(ImportFlags),
    /// List a stack's variables, without their values
    #[command(visible_alias = "list")]
    Ls(LsFlags),
    /// Remove variables, and deploy the change
    #[command(visible_aliases = ["remove", "unset"])]
    Rm(RmFlags),
    /// Set variables, and deploy the change
    Set(SetFlags),
}

#[derive(Args, Debug)]
pub(crate) struct StackFlag {
    /// Name of the stack (default: that of this directory's compose file)
    #[arg(short = 'p', long = "stack", visible_alias = "project-name", value_name = "STACK")]
    pub(crate) name: Option<String>,
}

/// Flags of the commands that change variables.
#[derive(Args, Debug)]
pub(crate) struct ChangeFlags {
    #[command(flatten)]
    pub(crate) stack: StackFlag,
    /// Store the change, and leave it to the next release
    #[arg(long, conflicts_with = "diff")]
    pub(crate) stage: bool,
    #[command(flatten)]
    pub(crate) rollout: RolloutFlags,
}

#[derive(Args, Debug)]
pub(crate) struct ImportFlags {
    #[command(flatten)]
    pub(crate) change: ChangeFlags,
    /// A file in the format of .env, or - for standard input
    pub(crate) file: String,
}

#[derive(Args, Debug)]
pub(crate) struct LsFlags {
    #[command(flatten)]
    pub(crate) flag: StackFlag,
    /// Output format: "table", "table TEMPLATE", "json" or a Go template
    #[arg(long, default_value = "")]
    pub(crate) format: String,
    /// Only show names
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// The same as --stack
    #[arg(conflicts_with = "name")]
    pub(crate) stack: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct RmFlags {
    #[command(flatten)]
    pub(crate) change: ChangeFlags,
    /// Names of the variables
    #[arg(required = true, value_name = "NAME")]
    pub(crate) variables: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct SetFlags {
    #[command(flatten)]
    pub(crate) change: ChangeFlags,
    /// The variables. The value of a single NAME is asked for, or read from standard input
    #[arg(required = true, value_name = "NAME[=VALUE]")]
    pub(crate) variables: Vec<String>,
}
