//! The service flags that derive from the table of settings. `--NAME VALUE` sets the label `skep.NAME`, and an empty
//! value removes it. For a setting of routes, `--NAME @PLACE=VALUE` sets the label `skep.NAME@PLACE`.

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches, value_parser};
use skep_settings::{BACKUP, Setting, ValueType};
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(crate) struct SkepLabelFlags {
    /// The labels of the flags that were given.
    pub(crate) labels: BTreeMap<String, String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FlagSyntax {
    /// One value; the last one wins.
    Single,
    Switch,
    /// Repeatable, with the separator that joins the values.
    List(&'static str),
    /// Repeatable, and each value may begin with a place.
    PerRoute,
}

impl Args for SkepLabelFlags {
    fn augment_args(mut command: Command) -> Command {
        let mut settings: Vec<&Setting> = skep_settings::all().collect();
        settings.sort_by_key(|setting| rank_in_help(setting));
        for setting in settings {
            let Some(name) = setting.flag_name() else { continue };
            let flag = label_flag(setting.label, name, setting.help);
            command = command.arg(match flag_syntax(setting) {
                FlagSyntax::Single => flag,
                FlagSyntax::Switch => flag.value_parser(value_parser!(bool)),
                FlagSyntax::List(_) | FlagSyntax::PerRoute => flag.action(ArgAction::Append),
            });
        }
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for SkepLabelFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut labels = BTreeMap::new();
        for setting in skep_settings::all() {
            if setting.flag_name().is_some() && matches.contains_id(setting.label) {
                add_labels(&mut labels, setting, matches);
            }
        }
        Ok(Self { labels })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.labels.extend(Self::from_arg_matches(matches)?.labels);
        Ok(())
    }
}

/// The help has the order of the table, except that it ends with the backups, and then the switches and lists.
fn rank_in_help(setting: &Setting) -> u8 {
    match flag_syntax(setting) {
        _ if setting.label.starts_with(BACKUP) => 1,
        FlagSyntax::Single | FlagSyntax::PerRoute => 0,
        FlagSyntax::Switch | FlagSyntax::List(_) => 2,
    }
}

fn flag_syntax(setting: &Setting) -> FlagSyntax {
    match setting.value_type {
        _ if setting.is_per_route() => FlagSyntax::PerRoute,
        ValueType::Switch => FlagSyntax::Switch,
        other => other.separator().map_or(FlagSyntax::Single, FlagSyntax::List),
    }
}

/// Returns the flag `--NAME VALUE`, with `label` as its id.
pub(super) fn label_flag(label: &'static str, name: &'static str, help: &'static str) -> Arg {
    Arg::new(label).long(name).value_name(name.replace('-', "_").to_ascii_uppercase()).help(help).action(ArgAction::Set)
}

/// Adds the labels for a flag that was given.
fn add_labels(labels: &mut BTreeMap<String, String>, setting: &Setting, matches: &ArgMatches) {
    let values = || matches.get_many::<String>(setting.label).unwrap_or_default().map(String::as_str);
    let value = match flag_syntax(setting) {
        FlagSyntax::Single => values().collect(),
        FlagSyntax::Switch if matches.get_flag(setting.label) => "true".to_owned(),
        FlagSyntax::Switch => String::new(),
        FlagSyntax::List(separator) => values().collect::<Vec<_>>().join(separator),
        FlagSyntax::PerRoute => return add_route_labels(labels, setting, values()),
    };
    labels.insert(setting.label.to_owned(), value);
}

fn add_route_labels<'a>(
    labels: &mut BTreeMap<String, String>,
    setting: &Setting,
    values: impl Iterator<Item = &'a str>,
) {
    for given in values {
        let (place, value) = given.split_once('=').filter(|_| given.starts_with('@')).unwrap_or(("", given));
        let label = labels.entry(format!("{}{place}", setting.label)).or_default();
        match setting.value_type.separator() {
            Some(separator) if !label.is_empty() => label.extend([separator, value]),
            _ => value.clone_into(label),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::docker_flag_syntax::enable_docker_flag_syntax;

    fn labels(flags: &[&str]) -> Vec<String> {
        let command = SkepLabelFlags::augment_args(Command::new("create").no_binary_name(true));
        let matches = enable_docker_flag_syntax(command).try_get_matches_from(flags).unwrap();
        let labels = SkepLabelFlags::from_arg_matches(&matches).unwrap().labels;
        labels.iter().map(|(key, value)| format!("{key}={value}")).collect()
    }

    #[test]
    fn every_flag_sets_only_its_label() {
        for setting in skep_settings::all() {
            let Some(name) = setting.flag_name() else { continue };
            assert_eq!(labels(&[&format!("--{name}=true")]), [format!("{}=true", setting.label)]);
        }
    }

    #[test]
    fn the_last_value_wins_except_in_a_list() {
        assert_eq!(labels(&["--gpus=1", "--gpus=2"]), ["skep.gpus=2"]);
        assert_eq!(labels(&["--privileged", "--privileged=false"]), ["skep.privileged="]);
        assert_eq!(labels(&["--https-timeout=1s", "--https-timeout=2s"]), ["skep.https-timeout=2s"]);
        assert_eq!(labels(&["--device=/a", "--device=/b"]), ["skep.devices=/a,/b"]);
        assert_eq!(
            labels(&["--https-request-headers=A: b=c", "--https-request-headers=D:"]),
            ["skep.https-request-headers=A: b=c\nD:"]
        );
    }

    #[test]
    fn a_place_goes_into_the_key() {
        let flags = ["10.0.0.1", "@a.test/x=10.0.0.2", "10.0.0.3", "@b.test="].map(|value| ["--https-allow", value]);
        assert_eq!(
            labels(flags.as_flattened()),
            ["skep.https-allow=10.0.0.1,10.0.0.3", "skep.https-allow@a.test/x=10.0.0.2", "skep.https-allow@b.test="]
        );
    }
}
