//! Parses the `skep.*` labels of services. These settings are labels because Docker's clients have no fields for them,
//! but do preserve labels in `service update`. An empty value is the same as no label.

use crate::cron_schedule::CronSchedule;
pub(crate) use crate::labels::lookup::{STACK_LABEL, non_empty_label};
use crate::labels::lookup::{
    label_or_default, parse_choice_label, parse_choice_or_default, parse_label, parse_label_or_default, setting_values,
};
use crate::labels::routes::{open_way_warnings, validate_route_labels};
use skep_model::bind_mounts::{ANYWHERE, STAY};
use skep_model::container::DeviceMapping;
use skep_model::host_privileges::HostPrivileges;
use skep_model::id::NodeId;
use skep_model::job_schedule::{JobSchedule, RunOverlapPolicy};
use skep_model::route_labels::{setting_labels, split_setting_key};
use skep_model::service::ServiceSpec;
use skep_model::stored::UnknownFields;
use skep_settings::{ADDRESSES, CPU_SHARES, CPUSET, DOMAINNAME, NETWORK_MODE};
pub(crate) use skep_settings::{BACKUP, BACKUP_CHECK, SCHEDULE, SCHEDULE_ZONE as ZONE};
use skep_settings::{
    BACKUP_COMMAND, BACKUP_KEEP, BACKUP_KEEP_DAILY, BACKUP_KEEP_MONTHLY, BACKUP_KEEP_WEEKLY, BACKUP_PASSWORD_SECRET,
    BACKUP_PAUSE, BACKUP_SECRET, BACKUP_TO, BIND_MOUNTS, DEVICES, FOLLOW_TAG, FOLLOW_TAG_NODES, GPUS, HTTPS, IPC, PID,
    PREFIX, PRIVILEGED, SCHEDULE_MISSED, SCHEDULE_OVERLAP, SECURITY_OPT, SHM_SIZE, VOLUMES, ValueType,
};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

type Labels = BTreeMap<String, String>;

/// Prefix of swarm-cronjob's labels.
pub(crate) const CRONJOB: &str = "swarm.cronjob.";

const FOLLOW_PERIOD_MIN: Duration = Duration::from_secs(1);

fn parse_size_label(labels: &Labels, key: &str) -> Result<u64, String> {
    let parse = |value: &str| skep_units::size::parse(value).and_then(|bytes| u64::try_from(bytes).ok());
    Ok(parse_label(labels, key, "a size such as 256m", parse)?.unwrap_or(0))
}

fn split_list_label<'a>(labels: &'a Labels, key: &str) -> impl Iterator<Item = &'a str> {
    non_empty_label(labels, key)
        .into_iter()
        .flat_map(|value| value.split(','))
        .map(str::trim)
        .filter(|part| !part.is_empty())
}

/// Validates those `skep.*` service labels that are not converted into fields of the service spec.
///
/// # Errors
/// A label is malformed.
pub(crate) fn validate_labels(labels: &Labels) -> Result<(), String> {
    validate_route_labels(labels)?;
    super::request_watch::parse_watch_length(labels)?;
    super::forks::validate_fork_labels(labels)?;
    parse_tag_poll_interval(labels)?;
    parse_backup_plan(labels)?;
    parse_bind_mount_policy(labels)?;
    parse_volume_policy(labels).map(drop)
}

/// Returns whether the service's tasks stay on the node of their bind mounts, or `None` if the label does not say.
pub(crate) fn parse_bind_mount_policy(labels: &Labels) -> Result<Option<bool>, String> {
    parse_choice_label(labels, BIND_MOUNTS, &[(STAY, true), (ANYWHERE, false)])
}

/// Returns a warning for each `skep.*` label of a service that has no effect: it is unknown, it is set on the
/// containers instead of the service, or another label is missing or undoes it.
pub fn ineffective_label_warnings(spec: &ServiceSpec) -> Vec<String> {
    let unknown = spec.labels.keys().filter(|key| key.starts_with(PREFIX) && !is_known_label(key));
    let container_labels = spec.task.container.labels.keys();
    let misplaced = container_labels.filter(|key| is_known_label(key) && !spec.labels.contains_key(*key)).map(|key| {
        format!("label {key} has no effect on a container: set it on the service, with --label or under deploy.labels")
    });
    unknown
        .map(|key| unknown_label_warning(key))
        .chain(misplaced)
        .chain(incomplete_label_warnings(&spec.labels))
        .chain(open_way_warnings(&spec.labels))
        .collect()
}

#[cfg(any(test, fuzzing))]
pub(crate) fn known_labels() -> impl Iterator<Item = String> {
    skep_settings::all().map(|setting| setting.label.to_owned())
}

fn is_known_label(key: &str) -> bool {
    skep_settings::find(key).is_some()
}

pub(crate) fn unknown_label_warning(key: &str) -> String {
    let label = skep_settings::without_place(key);
    match skep_settings::closest_name(label, skep_settings::all().map(|setting| setting.label)) {
        Some(known) if known != label => format!("label {key} is unknown and has no effect: did you mean {known}?"),
        _ => format!("label {key} is unknown and has no effect"),
    }
}

fn incomplete_label_warnings(labels: &Labels) -> Vec<String> {
    let is_set = |key| non_empty_label(labels, key).is_some();
    let mut warnings = Vec::new();
    for setting in skep_settings::all().filter(|setting| !setting.is_per_route()) {
        if let Some(needed) = setting.needs
            && is_set(setting.label)
            && !is_set(needed)
        {
            warnings.push(format!("label {} has no effect without {needed}", setting.label));
        }
    }
    for label in setting_labels(labels) {
        if !is_set(HTTPS) && is_known_label(label.key) {
            warnings.push(format!("label {} has no effect without {HTTPS}", label.key));
        }
    }
    warnings
}

pub(crate) fn parse_host_privileges(labels: &Labels) -> Result<HostPrivileges, String> {
    let count = |value: &str| if value == "all" { Some(-1) } else { value.parse().ok().filter(|count| *count >= 0) };
    let mode = |key, choices: &[&'static str]| {
        let choices: Vec<_> = choices.iter().map(|word| (*word, *word)).collect();
        parse_choice_label(labels, key, &choices).map(|mode| mode.unwrap_or_default().to_owned())
    };
    Ok(HostPrivileges {
        privileged: parse_choice_label(labels, PRIVILEGED, &[("true", true), ("false", false)])?.unwrap_or(false),
        devices: split_list_label(labels, DEVICES).map(parse_device).collect::<Result<_, _>>()?,
        gpus: parse_label(labels, GPUS, "a number or all", count)?.unwrap_or(0),
        shm_size: parse_size_label(labels, SHM_SIZE)?,
        ipc_mode: mode(IPC, &["host", "private", "shareable", "none"])?,
        pid_mode: mode(PID, &["host"])?,
        security_opt: split_list_label(labels, SECURITY_OPT).map(parse_security_option).collect::<Result<_, _>>()?,
        cpu_shares: parse_label(labels, CPU_SHARES, "a number", |value| value.parse::<u32>().ok())?.unwrap_or(0).into(),
        cpuset: parse_label(labels, CPUSET, "a list of CPUs such as 0-3,6", parse_cpuset)?.unwrap_or_default(),
        domainname: non_empty_label(labels, DOMAINNAME).unwrap_or_default().to_owned(),
        has_no_network: parse_choice_label(labels, NETWORK_MODE, &[("none", true)])?.unwrap_or(false),
        unknown: UnknownFields::NONE,
    })
}

fn parse_cpuset(text: &str) -> Option<String> {
    text.split([',', '-']).all(|number| number.parse::<u16>().is_ok()).then(|| text.to_owned())
}

/// Parses the virtual addresses that a service asks for.
pub(crate) fn parse_static_addresses(labels: &Labels) -> Result<Vec<IpAddr>, String> {
    let parse = |text: &str| text.parse().map_err(|_| format!("label {ADDRESSES}: {text:?} is not an IP address"));
    split_list_label(labels, ADDRESSES).map(parse).collect()
}

/// Parses a device as `HOST[:CONTAINER][:rwm]` or a CDI name.
fn parse_device(text: &str) -> Result<DeviceMapping, String> {
    let is_access = |word: &str| !word.is_empty() && word.chars().all(|letter| "rwm".contains(letter));
    let is_cdi = !text.starts_with('/') && text.split_once('=').is_some_and(|(kind, _)| kind.contains('/'));
    let (host, inside, access) = match text.split(':').collect::<Vec<_>>()[..] {
        _ if is_cdi => (text, text, "rwm"),
        [host] => (host, host, "rwm"),
        [host, access] if is_access(access) => (host, host, access),
        [host, inside] => (host, inside, "rwm"),
        [host, inside, access] => (host, inside, access),
        _ => ("", "", ""),
    };
    let is_path = host.starts_with('/') && inside.starts_with('/') && is_access(access);
    if !is_cdi && !is_path {
        return Err(format!("label {DEVICES}: {text:?} is not /dev/NAME[:/dev/INSIDE][:rwm] or vendor.com/class=NAME"));
    }
    let path_on_host = host.to_owned();
    let path_in_container = inside.to_owned();
    Ok(DeviceMapping {
        path_on_host,
        path_in_container,
        cgroup_permissions: access.to_owned(),
        unknown: UnknownFields::NONE,
    })
}

fn parse_security_option(text: &str) -> Result<String, String> {
    match text.split_once(['=', ':']).unwrap_or((text, "true")) {
        ("no-new-privileges", "true") => Ok("no-new-privileges".to_owned()),
        (key @ ("apparmor" | "label"), value) if value != "true" => Ok(format!("{key}={value}")),
        ("seccomp", "unconfined") => Ok("seccomp=unconfined".to_owned()),
        _ => Err(format!(
            "label {SECURITY_OPT}: {text:?} is not no-new-privileges, seccomp=unconfined, apparmor=PROFILE or label=PART"
        )),
    }
}

/// Parses a job's schedule settings from its labels. The result has no run times or run history yet.
pub(crate) fn parse_schedule(labels: &Labels) -> Result<Option<JobSchedule>, String> {
    let Some(pattern) = non_empty_label(labels, SCHEDULE) else { return Ok(None) };
    let overlaps =
        [("skip", RunOverlapPolicy::Skip), ("queue", RunOverlapPolicy::Queue), ("replace", RunOverlapPolicy::Replace)];
    Ok(Some(JobSchedule {
        pattern: pattern.to_owned(),
        zone: non_empty_label(labels, ZONE).unwrap_or_default().to_owned(),
        skips_missed: parse_choice_or_default(labels, SCHEDULE_MISSED, &[("run", false), ("skip", true)])?,
        overlap: parse_choice_or_default(labels, SCHEDULE_OVERLAP, &overlaps)?,
        ..JobSchedule::default()
    }))
}

/// Parses the labels of the swarm-cronjob tool into a schedule and the number of replicas per run. The schedule's cron
/// pattern is empty unless `swarm.cronjob.enable` is true.
pub(crate) fn parse_cronjob_labels(labels: &Labels) -> (JobSchedule, u64) {
    let value = |key: &str| non_empty_label(labels, &format!("{CRONJOB}{key}"));
    // Go's spellings of `true`.
    let is_on = |key: &str| matches!(value(key), Some("1" | "t" | "T" | "true" | "True" | "TRUE"));
    let schedule = JobSchedule {
        pattern: value("schedule").filter(|_| is_on("enable")).unwrap_or_default().to_owned(),
        zone: non_empty_label(labels, ZONE).unwrap_or_default().to_owned(),
        skips_missed: true,
        overlap: if is_on("skip-running") { RunOverlapPolicy::Skip } else { RunOverlapPolicy::Replace },
        ..JobSchedule::default()
    };
    (schedule, value("replicas").and_then(|count| count.parse().ok()).filter(|count| *count > 0).unwrap_or(1))
}

/// Returns how often the managers check whether the service's image tag points to a new image.
///
/// # Errors
/// The label is malformed.
pub fn parse_tag_poll_interval(labels: &Labels) -> Result<Option<Duration>, String> {
    let span = |value: &str| skep_units::duration::parse(value).filter(|span| *span >= FOLLOW_PERIOD_MIN);
    parse_label(labels, FOLLOW_TAG, "a time such as 5m", span)
}

/// Converts the node names in a service's `--follow-tag` setting to node ids. Images built on these nodes are deployed
/// automatically; see [`ServiceSpec::followed_nodes`]. A name that is also in the previous spec, `before`, keeps the id
/// that it has there.
///
/// # Errors
/// A new name is not the id or host name of exactly one node.
pub fn resolve_follow_tag_node_ids(
    store: &crate::Store,
    labels: &Labels,
    before: Option<&ServiceSpec>,
) -> Result<BTreeMap<String, NodeId>, String> {
    let find = |name: &str| {
        let bound = before.and_then(|before| before.followed_nodes.get(name));
        if let Some(id) = bound.or_else(|| store.node(name).map(|node| &node.id)) {
            return Ok(id.clone());
        }
        match store.nodes().filter(|node| node.description.hostname == name).collect::<Vec<_>>()[..] {
            [node] => Ok(node.id.clone()),
            [] => Err(format!("label {FOLLOW_TAG_NODES}: there is no node {name}: give a host name or id of node ls")),
            _ => Err(format!("label {FOLLOW_TAG_NODES}: several nodes have the host name {name}: give the node's id")),
        }
    };
    let names = split_list_label(labels, FOLLOW_TAG_NODES).filter(|_| non_empty_label(labels, FOLLOW_TAG).is_some());
    names.map(|name| Ok((name.to_owned(), find(name)?))).collect()
}

/// A service's volume policy, from its `skep.volumes` label.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ServiceVolumePolicy {
    /// Whether tasks are allowed to run on any node. If not, a task runs only on the node that has its volumes, and
    /// waits while that node is unavailable.
    pub(crate) runs_anywhere: bool,
    /// Whether, during an update, a new task is allowed to write to a volume while the task that it replaces still
    /// does; `None` if the label does not say.
    pub(crate) is_shared: Option<bool>,
}

pub(crate) fn parse_volume_policy(labels: &Labels) -> Result<ServiceVolumePolicy, String> {
    let mut words: Vec<String> = split_list_label(labels, VOLUMES).map(str::to_ascii_lowercase).collect();
    words.sort();
    let (runs_anywhere, is_shared) = match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => (false, None),
        ["stay" | "exclusive"] | ["exclusive", "stay"] => (false, Some(false)),
        ["shared"] | ["shared", "stay"] => (false, Some(true)),
        ["anywhere"] => (true, None),
        ["anywhere", "exclusive"] => (true, Some(false)),
        ["anywhere", "shared"] => (true, Some(true)),
        _ => {
            let value = non_empty_label(labels, VOLUMES).unwrap_or_default();
            return Err(format!(
                "label {VOLUMES}: {value:?} is not stay or anywhere, exclusive or shared, or one of each with a comma"
            ));
        }
    };
    Ok(ServiceVolumePolicy { runs_anywhere, is_shared })
}

/// A service's scheduled backups, from its `skep.backup*` labels.
#[derive(Debug, Clone)]
pub struct VolumeBackupPlan {
    /// The schedule as written in the label.
    pub schedule: String,
    pub timetable: CronSchedule,
    /// Destination: a directory on the volume's node, or a bucket URL.
    pub to: String,
    /// Number of backups to keep per volume and node.
    pub keep: usize,
    /// Command to run in the containers before the backup. If empty, the containers are paused instead.
    pub command: String,
    /// Whether the containers may stay paused until the backup is written, if no snapshot can be made.
    pub allows_long_pause: bool,
    /// Name of the secret with the bucket's keys.
    pub secret: String,
    /// The settings for a restic repository, or `None` if backups are tars.
    pub repository: Option<RepositoryPlan>,
}

/// The settings of backups that go to a restic repository.
#[derive(Debug, Clone)]
pub struct RepositoryPlan {
    /// Name of the secret with the repository's password.
    pub password_secret: String,
    /// For how many days, weeks and months the last backup is kept, beside the newest backups.
    pub keep_daily: usize,
    pub keep_weekly: usize,
    pub keep_monthly: usize,
    /// When the backups are read back, or `None` for never.
    pub check: Option<CronSchedule>,
}

/// Parses a service's backup plan, or returns `None` if it has none.
///
/// # Errors
/// A label is malformed or missing.
pub fn parse_backup_plan(labels: &Labels) -> Result<Option<VolumeBackupPlan>, String> {
    let Some(pattern) = non_empty_label(labels, BACKUP) else { return Ok(None) };
    let text = |key: &str| non_empty_label(labels, key).unwrap_or_default().to_owned();
    let timetable = CronSchedule::parse(pattern, &text(ZONE)).map_err(|reason| format!("label {BACKUP}: {reason}"))?;
    let to = text(BACKUP_TO);
    let secret = text(BACKUP_SECRET);
    let is_url = to.starts_with("https://") || to.starts_with("http://");
    // Do not quote the value: it may contain a password.
    if !to.starts_with('/') && (!is_url || to.contains('@')) {
        return Err(format!(
            "label {BACKUP_TO}: give a directory such as /mnt/backups, or https://HOST/BUCKET[/DIRECTORY]"
        ));
    }
    if is_url && secret.is_empty() {
        return Err(format!("label {BACKUP_SECRET}: name the secret with the keys of the bucket"));
    }
    let positive = |value: &str| value.parse().ok().filter(|count| *count > 0);
    let keep = parse_label_or_default(labels, BACKUP_KEEP, "a number above 0", positive)?;
    Ok(Some(VolumeBackupPlan {
        schedule: pattern.to_owned(),
        timetable,
        to,
        keep,
        command: text(BACKUP_COMMAND),
        allows_long_pause: parse_choice_or_default(labels, BACKUP_PAUSE, &[("short", false), ("long", true)])?,
        secret,
        repository: parse_repository_plan(labels)?,
    }))
}

fn parse_repository_plan(labels: &Labels) -> Result<Option<RepositoryPlan>, String> {
    let Some(password_secret) = non_empty_label(labels, BACKUP_PASSWORD_SECRET) else { return Ok(None) };
    // The service's name is appended to the URL, and must become part of its path.
    if non_empty_label(labels, BACKUP_TO).is_some_and(|to| !to.starts_with('/') && to.contains(['?', '#'])) {
        return Err(format!("label {BACKUP_TO}: the URL of a repository cannot have ? or #: remove that part"));
    }
    let count = |key| parse_label(labels, key, "a number", |value| value.parse().ok()).map(Option::unwrap_or_default);
    let zone = non_empty_label(labels, ZONE).unwrap_or_default();
    let pattern = Some(label_or_default(labels, BACKUP_CHECK));
    let check = pattern.filter(|pattern| *pattern != "off").map(|pattern| CronSchedule::parse(pattern, zone));
    Ok(Some(RepositoryPlan {
        password_secret: password_secret.to_owned(),
        keep_daily: count(BACKUP_KEEP_DAILY)?,
        keep_weekly: count(BACKUP_KEEP_WEEKLY)?,
        keep_monthly: count(BACKUP_KEEP_MONTHLY)?,
        check: check.transpose().map_err(|reason| format!("label {BACKUP_CHECK}: {reason}"))?,
    }))
}

/// Lists the names of the secrets that a service's labels refer to, as written there and without looking them up.
pub(crate) fn referenced_secret_names(labels: &Labels) -> impl Iterator<Item = &str> {
    let mut names = Vec::new();
    for setting in skep_settings::all().filter(|setting| setting.value_type == ValueType::Secret) {
        if setting.needs.is_some_and(|needed| non_empty_label(labels, needed).is_none()) {
            continue;
        }
        match split_setting_key(setting.label) {
            Some((route_setting, _)) => names.extend(setting_values(labels, route_setting)),
            None => names.extend(non_empty_label(labels, setting.label)),
        }
    }
    names.into_iter()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_labels_that_the_model_reads_are_in_the_table() {
        assert_eq!(skep_model::bind_mounts::BIND_MOUNTS_LABEL, BIND_MOUNTS);
        assert_eq!(skep_model::https_routing::ROUTES_LABEL, HTTPS);
        assert_eq!(skep_model::service::AFFINITY_LABEL, skep_settings::SESSION_AFFINITY);
        assert_eq!(skep_model::service::STOPPED_REPLICAS_LABEL, skep_settings::STOPPED_REPLICAS);
        assert_eq!(skep_model::service::UNFINISHED_RESTORE_LABEL, skep_settings::UNFINISHED_RESTORE);
    }

    #[test]
    fn labels_without_effect_get_a_warning() {
        let warnings = |service: &[&str], container: &[&str]| {
            let labels = |keys: &[&str]| keys.iter().map(|key| ((*key).to_owned(), "x".to_owned())).collect();
            let mut spec = ServiceSpec { labels: labels(service), ..ServiceSpec::default() };
            spec.task.container.labels = labels(container);
            ineffective_label_warnings(&spec)
        };
        assert_eq!(warnings(&["skep.https", "skep.volumes", "skeptic", "other.label"], &["skep.https"]), [""; 0]);
        assert_eq!(
            warnings(&["skep.htps"], &[]),
            ["label skep.htps is unknown and has no effect: did you mean skep.https?"]
        );
        assert_eq!(warnings(&["skep.my-own-label"], &[]), ["label skep.my-own-label is unknown and has no effect"]);
        assert!(warnings(&[], &["skep.backup"])[0].ends_with("with --label or under deploy.labels"));
        assert_eq!(warnings(&["skep.backup-to"], &[]), ["label skep.backup-to has no effect without skep.backup"]);
    }
}
