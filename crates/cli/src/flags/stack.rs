//! Flags of the `stack` subcommands.

use super::compose::ProjectFlags;
use super::docker_flag_syntax::enable_docker_flag_syntax;
use super::service::LogsFlags;
use super::service_settings::ProgressTimeoutFlag;
use super::{ListFlags, ObjectNamesFlags};
use clap::{Args, FromArgMatches, Subcommand};

const RUN_USAGE: &str = "skep stack run [OPTIONS] [STACK] SERVICE [--] [COMMAND]...";

#[derive(Subcommand, Debug)]
pub(crate) enum StackCommand {
    /// Roll back the release that is in progress
    Cancel(CancelFlags),
    /// Print the merged compose file
    Config(ConfigFlags),
    /// Deploy a new stack or update one
    #[command(visible_alias = "up")]
    Deploy(DeployFlags),
    /// Prove the latest backups of a stack, by starting a temporary fork from them
    Drill(DrillFlags),
    /// Show what has happened to a stack: releases, crashes, alerts, reboots, backups and changes
    Events(EventsFlags),
    /// List the releases that skep deploy made of a stack
    History(HistoryFlags),
    /// Show the logs of a stack's services, merged in time order
    Logs(StackLogsFlags),
    /// List stacks
    #[command(visible_alias = "list")]
    Ls(LsFlags),
    /// List the tasks of a stack
    Ps(PsFlags),
    /// Remove stacks
    #[command(visible_aliases = ["down", "remove"])]
    Rm(RmFlags),
    /// Deploy an earlier release of a stack again
    Rollback(RollbackFlags),
    /// Run a command once, with the image, environment, secrets and networks of a service
    #[command(override_usage = RUN_USAGE)]
    Run(StackRunLine),
    /// List the services of a stack
    Services(StackServicesFlags),
    /// Show the output of a release, and wait for its end
    Watch(WatchFlags),
}

/// Flags that select the compose files and profiles of a stack.
#[derive(Args, Debug)]
pub(crate) struct ComposeFileFlags {
    /// Compose files, or - for standard input (repeatable or comma-separated; later ones win). Variables missing from
    /// the environment are read from .env next to the first file
    #[arg(short = 'c', long = "compose-file", required = true, value_delimiter = ',')]
    pub(crate) compose_file: Vec<String>,
    /// Enable the services of this profile (repeatable; also COMPOSE_PROFILES)
    #[arg(long)]
    pub(crate) profile: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct ConfigFlags {
    #[command(flatten)]
    pub(crate) files: ComposeFileFlags,
    /// Do not interpolate environment variables
    #[arg(long)]
    pub(crate) skip_interpolation: bool,
}

#[derive(Args, Debug)]
pub(crate) struct DeployFlags {
    #[command(flatten)]
    pub(crate) files: ComposeFileFlags,
    /// Do not wait for the stack to converge (services still wait for their dependencies)
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub(crate) detach: bool,
    /// Print what would change, and change nothing
    #[arg(long)]
    pub(crate) diff: bool,
    /// Remove services that are no longer in the compose files
    #[arg(long)]
    pub(crate) prune: bool,
    /// Suppress progress output
    #[arg(short, long)]
    pub(crate) quiet: bool,
    #[command(flatten)]
    pub(crate) timeout: ProgressTimeoutFlag,
    /// With --diff, do not print the values of environment variables
    #[arg(long, requires = "diff")]
    pub(crate) hide_values: bool,
    /// When to query the registry for image digests: always, changed or never
    #[arg(long, default_value = "always")]
    pub(crate) resolve_image: String,
    /// Send registry credentials to the nodes
    #[arg(long)]
    pub(crate) with_registry_auth: bool,
    /// Name of the stack; its services are called STACK_SERVICE
    pub(crate) stack: String,
}

/// Flags of `skep deploy`.
#[derive(Args, Debug, Clone)]
pub(crate) struct ProjectDeployFlags {
    #[command(flatten)]
    pub(crate) project: ProjectFlags,
    /// Set a build argument (repeatable)
    #[arg(long)]
    pub(crate) build_arg: Vec<String>,
    /// Print the result as one JSON object, and all else to standard error
    #[arg(long, value_parser = ["json"])]
    pub(crate) format: Option<String>,
    /// Build nothing, and run the image that each service names
    #[arg(long)]
    pub(crate) no_build: bool,
    /// Build without the cache
    #[arg(long)]
    pub(crate) no_cache: bool,
    /// Remove services that are no longer in the compose files
    #[arg(long)]
    pub(crate) prune: bool,
    /// Ask the registries for newer images, also for the base images of builds
    #[arg(long)]
    pub(crate) pull: bool,
    /// Read the files as docker compose up or as docker stack deploy does (default: as last time, and compose for a new
    /// stack)
    #[arg(long, value_name = "compose|stack")]
    pub(crate) read_as: Option<skep_compose::Reading>,
    /// Copy the data in mounted directories, such as ./data, into their new volumes
    #[arg(long)]
    pub(crate) copy_data: bool,
    /// Start new volumes without the data that their directories have on this machine
    #[arg(long, conflicts_with = "copy_data")]
    pub(crate) no_copy_data: bool,
    /// Deploy even with another env file than last time, if a service loses a variable that is now stored, or if it
    /// leaves a volume's data behind
    #[arg(short, long)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) fork: ForkFlags,
    #[command(flatten)]
    pub(crate) rollout: RolloutFlags,
}

/// Flags of `skep deploy` for forks.
#[derive(Args, Debug, Clone)]
pub(crate) struct ForkFlags {
    /// Deploy to a sealed fork with a copy of this stack's data; -p names the fork
    #[arg(long, value_name = "STACK")]
    pub(crate) from: Option<String>,
    /// Take a new fork's data from the latest backups instead of the volumes
    #[arg(long)]
    pub(crate) from_backup: bool,
    /// Discard the fork's data, and copy the source's again
    #[arg(long, conflicts_with_all = ["diff", "rehearse"])]
    pub(crate) fresh: bool,
    /// Time from now after which the fork is removed with its data (default for a new one: 7d)
    #[arg(long, value_name = "DURATION", value_parser = parse_seconds)]
    pub(crate) expires: Option<u64>,
    /// Time without use after which the fork stops (default 15m)
    #[arg(long, value_name = "DURATION", value_parser = parse_seconds)]
    pub(crate) idle: Option<u64>,
    /// Try the release and its migrations in a temporary fork, and leave the stack as it is
    #[arg(long, conflicts_with_all = ["detach", "diff"])]
    pub(crate) rehearse: bool,
}

fn parse_seconds(text: &str) -> Result<u64, &'static str> {
    let seconds = skep_units::duration::parse_ns_with_days(text).and_then(|ns| u64::try_from(ns / 1_000_000_000).ok());
    seconds.filter(|seconds| *seconds > 0).ok_or("give a time such as 30m, 12h or 3d")
}

#[derive(Args, Debug)]
pub(crate) struct DrillFlags {
    #[command(flatten)]
    pub(crate) timeout: ProgressTimeoutFlag,
    /// Name of the stack (default: that of this directory's compose file)
    pub(crate) stack: Option<String>,
}

/// Flags of the commands that roll out a release.
#[derive(Args, Debug, Clone)]
pub(crate) struct RolloutFlags {
    /// Exit once the swarm has accepted the release
    #[arg(short, long)]
    pub(crate) detach: bool,
    /// Print what would change, and change no service
    #[arg(long)]
    pub(crate) diff: bool,
    /// Do not show the progress of tasks
    #[arg(short, long)]
    pub(crate) quiet: bool,
    #[command(flatten)]
    pub(crate) timeout: ProgressTimeoutFlag,
    /// Send registry credentials to the nodes
    #[arg(long)]
    pub(crate) with_registry_auth: bool,
}

#[derive(Args, Debug)]
pub(crate) struct CancelFlags {
    /// Stop where it is, without rolling back
    #[arg(long)]
    pub(crate) force: bool,
    /// Name of the stack (default: that of this directory's compose file)
    pub(crate) stack: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct WatchFlags {
    #[command(flatten)]
    pub(crate) timeout: ProgressTimeoutFlag,
    /// Number of the release (default: the newest)
    #[arg(long)]
    pub(crate) release: Option<u64>,
    /// Name of the stack (default: that of this directory's compose file)
    pub(crate) stack: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct EventsFlags {
    /// Output format: "table", "table TEMPLATE", "json" or a Go template
    #[arg(long, default_value = "")]
    pub(crate) format: String,
    /// Show only what has gone wrong
    #[arg(long)]
    pub(crate) problems: bool,
    /// Show events since a time, or for a span such as 12h (default: all of the last 14 days)
    #[arg(long, default_value = "")]
    pub(crate) since: String,
    /// Show events until a time, or until a span ago
    #[arg(long, default_value = "")]
    pub(crate) until: String,
    /// Name of the stack (default: that of this directory's compose file)
    pub(crate) stack: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct HistoryFlags {
    /// Output format: "table", "table TEMPLATE", "json" or a Go template
    #[arg(long, default_value = "")]
    pub(crate) format: String,
    /// Name of the stack (default: that of this directory's compose file)
    pub(crate) stack: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct RollbackFlags {
    #[command(flatten)]
    pub(crate) rollout: RolloutFlags,
    /// Keep the present values of variables and secrets, such as a rotated password
    #[arg(long)]
    pub(crate) keep_variables: bool,
    /// Do not ask before a service goes back to an earlier volume or directory
    #[arg(short, long)]
    pub(crate) yes: bool,
    /// Name of the stack (default: that of this directory's compose file)
    pub(crate) stack: Option<String>,
    /// Number of the release (default: the one before the running one)
    pub(crate) release: Option<u64>,
}

#[derive(Args, Debug)]
#[command(mut_arg("name", optional_stack_argument))]
pub(crate) struct StackLogsFlags {
    #[command(flatten)]
    pub(crate) logs: LogsFlags,
    /// Services by their names in the compose file (default: all)
    #[arg(index = 2, value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

fn optional_stack_argument(argument: clap::Arg) -> clap::Arg {
    let help = "Name of the stack (default: that of this directory's compose file)";
    argument.index(1).value_name("STACK").required(false).default_value("").hide_default_value(true).help(help)
}

/// The command line of `stack run`. Where its command begins depends on whether its first word names a stack.
#[derive(Args, Debug)]
pub(crate) struct StackRunLine {
    #[command(flatten)]
    options: OneOffFlags,
    /// The stack (default: that of this directory's compose file), the service's name in the compose file, and the
    /// command (default: the service's own)
    #[arg(required = true, trailing_var_arg = true, value_name = "ARGUMENT")]
    pub(crate) words: Vec<String>,
}

impl StackRunLine {
    /// Parses the words, whose first one must be the stack by now. There may be more flags before the command.
    pub(crate) fn into_flags(self) -> Result<StackRunFlags, clap::Error> {
        let grammar =
            StackRunFlags::augment_args(clap::Command::new("run")).no_binary_name(true).override_usage(RUN_USAGE);
        let mut flags =
            StackRunFlags::from_arg_matches(&enable_docker_flag_syntax(grammar).try_get_matches_from(self.words)?)?;
        let early = self.options;
        let late = flags.options;
        flags.options = OneOffFlags {
            entrypoint: late.entrypoint.or(early.entrypoint),
            env: [early.env, late.env].concat(),
            interactive: early.interactive || late.interactive,
            tty: early.tty || late.tty,
            user: late.user.or(early.user),
            workdir: late.workdir.or(early.workdir),
        };
        Ok(flags)
    }
}

#[derive(Args, Debug, Default)]
pub(crate) struct OneOffFlags {
    /// Replace the entrypoint of the service or its image
    #[arg(long)]
    pub(crate) entrypoint: Option<String>,
    /// Set an environment variable (repeatable)
    #[arg(short, long)]
    pub(crate) env: Vec<String>,
    /// Pass standard input to the command
    #[arg(short, long)]
    pub(crate) interactive: bool,
    /// Allocate a terminal
    #[arg(short, long)]
    pub(crate) tty: bool,
    /// User name or ID, optionally with a group
    #[arg(short, long)]
    pub(crate) user: Option<String>,
    /// Working directory in the container
    #[arg(short, long)]
    pub(crate) workdir: Option<String>,
}

#[derive(Args, Debug, Default)]
pub(crate) struct StackRunFlags {
    #[command(flatten)]
    pub(crate) options: OneOffFlags,
    /// Name of the stack
    pub(crate) stack: String,
    /// The service's name in the compose file
    pub(crate) service: String,
    /// The command and its arguments (default: the service's own)
    #[arg(trailing_var_arg = true)]
    pub(crate) command: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct LsFlags {
    /// Output format: "table", "table TEMPLATE", "json" or a Go template
    #[arg(long, default_value = "")]
    pub(crate) format: String,
}

#[derive(Args, Debug)]
pub(crate) struct PsFlags {
    #[command(flatten)]
    pub(crate) list: ListFlags,
    /// Show IDs instead of names
    #[arg(long)]
    pub(crate) no_resolve: bool,
    /// Name of the stack
    pub(crate) stack: String,
}

#[derive(Args, Debug)]
pub(crate) struct StackServicesFlags {
    #[command(flatten)]
    pub(crate) list: ListFlags,
    /// Name of the stack
    pub(crate) stack: String,
}

#[derive(Args, Debug)]
pub(crate) struct RmFlags {
    /// Do not wait until the stack is fully removed
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub(crate) detach: bool,
    #[command(flatten)]
    pub(crate) stacks: ObjectNamesFlags,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::{SkepCli, TopLevelCommand};

    #[test]
    fn the_flags_of_a_one_off_end_where_its_command_begins() {
        for (line, stack) in [
            ("-i shop web ls -t", None),
            ("shop web -i -- ls -t", None),
            ("-i web ls -t", Some("shop")),
            ("web -i -- ls -t", Some("shop")),
        ] {
            let parsed = SkepCli::parse_command_line(format!("skep stack run {line}").split(' ')).unwrap();
            let TopLevelCommand::Stack(StackCommand::Run(mut run)) = parsed.verb else { panic!("{line}") };
            run.words.splice(..0, stack.map(str::to_owned));
            let flags = run.into_flags().unwrap();
            assert_eq!([flags.stack, flags.service, flags.command.join(" ")], ["shop", "web", "ls -t"]);
            assert!(flags.options.interactive && !flags.options.tty, "{line}");
        }
        assert!(SkepCli::parse_command_line(["skep", "stack", "logs", "-f"]).is_ok());
    }
}
