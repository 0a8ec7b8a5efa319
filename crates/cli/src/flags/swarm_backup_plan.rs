//! The flags of `swarm update` that set the swarm's own backup plan.

use super::service_skep_labels::label_flag;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use skep_settings::{PREFIX, SWARM_BACKUP_FLAGS};
use std::collections::BTreeMap;

#[derive(Debug)]
pub(crate) struct SwarmBackupPlanFlags {
    /// The swarm's labels for the flags that were given.
    pub(crate) labels: BTreeMap<&'static str, String>,
}

impl Args for SwarmBackupPlanFlags {
    fn augment_args(mut command: Command) -> Command {
        for (label, help) in SWARM_BACKUP_FLAGS {
            command = command.arg(label_flag(label, label.trim_start_matches(PREFIX), help));
        }
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for SwarmBackupPlanFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut labels = BTreeMap::new();
        for (label, _) in SWARM_BACKUP_FLAGS {
            if let Some(value) = matches.get_one::<String>(label) {
                labels.insert(*label, value.clone());
            }
        }
        Ok(Self { labels })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.labels.extend(Self::from_arg_matches(matches)?.labels);
        Ok(())
    }
}
