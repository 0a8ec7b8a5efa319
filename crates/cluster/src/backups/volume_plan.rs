//! Validates a service's volume backup settings, and keeps its backup status consistent with them.

use crate::labels;
use crate::labels::service::VolumeBackupPlan;
use crate::plan::meets_constraints;
use crate::{Store, volumes};
use skep_model::backup_status::KnownDestinations;
use skep_model::id::NodeId;
use skep_model::job_schedule::BackupStatus;
use skep_model::node::{Availability, Node, NodeState};
use skep_model::service::{Service, ServiceSpec};
use skep_model::volume_mounts::SlotVolumeMounts;
use skep_model::{Error, Result, Timestamp};
use std::sync::Arc;

/// The key of the last backup's error in a service's map of background job errors.
pub const FAILURE_TOPIC: &str = "backup";
/// The key for an error about an unusable backup destination.
pub const DESTINATION_TOPIC: &str = "backup destination";
/// The key for a failed check of a repository.
pub const CHECK_TOPIC: &str = "backup check";

/// Domains of S3-compatible providers, each with the number of DNS labels that precede it in an endpoint's host name.
const ENDPOINT_DOMAINS: [(&str, usize); 8] = [
    ("digitaloceanspaces.com", 1),
    ("eu.r2.cloudflarestorage.com", 1),
    ("linodeobjects.com", 1),
    ("r2.cloudflarestorage.com", 1),
    ("storage.googleapis.com", 0),
    ("vpce.amazonaws.com", 4),
    ("vultrobjects.com", 1),
    ("your-objectstorage.com", 1),
];

impl VolumeBackupPlan {
    #[must_use]
    pub fn has_directory_destination(&self) -> bool {
        self.to.starts_with('/')
    }

    /// Whether `url` looks like `https://BUCKET.HOST`. This is a heuristic; only the object store knows for certain.
    #[must_use]
    pub fn has_bucket_in_hostname(url: &str) -> bool {
        let authority = Self::url_authority_and_path(url).0.to_ascii_lowercase();
        let host = authority.split(':').next().unwrap_or_default();
        let known = ENDPOINT_DOMAINS.iter().find_map(|(domain, count)| Some((host.strip_suffix(domain)?, *count)));
        match known {
            Some((before, count)) => before.matches('.').count() > count,
            None => host.split('.').skip(1).any(|label| label == "s3" || label.starts_with("s3-")),
        }
    }

    fn url_authority_and_path(url: &str) -> (&str, &str) {
        let rest = url.split_once("://").map_or("", |(_, rest)| rest);
        let rest = rest.split(['?', '#']).next().unwrap_or_default();
        rest.split_once('/').unwrap_or((rest, ""))
    }

    fn has_bucket_name(&self) -> bool {
        let (authority, path) = Self::url_authority_and_path(&self.to);
        !authority.is_empty() && (!path.trim_matches('/').is_empty() || Self::has_bucket_in_hostname(&self.to))
    }
}

fn backup_plan_from_spec(spec: &ServiceSpec) -> Option<VolumeBackupPlan> {
    labels::service::parse_backup_plan(&spec.labels).ok().flatten()
}

/// Rejects a backup plan that can never work. A destination that the previous spec, `before`, already has is accepted,
/// so that such a service can still be updated.
pub(crate) fn validate_new_backup_plan(spec: &ServiceSpec, before: Option<&ServiceSpec>) -> Result<()> {
    let Some(plan) = backup_plan_from_spec(spec) else { return Ok(()) };
    let before = before.and_then(backup_plan_from_spec);
    if !plan.has_directory_destination() && !plan.has_bucket_name() && before.is_none_or(|before| before.to != plan.to)
    {
        return Err(Error::invalid(
            "label skep.backup-to: the URL names no bucket: give https://HOST/BUCKET[/DIRECTORY] or \
             https://BUCKET.HOST/DIRECTORY",
        ));
    }
    Ok(())
}

/// Creates, updates or clears a service's backup status to match its backup plan.
pub(crate) fn sync_backup_status(service: &mut Service, before: Option<&ServiceSpec>, now: Timestamp) {
    let Some(plan) = backup_plan_from_spec(&service.spec) else {
        service.backup = None;
        return;
    };
    let status = service.backup.get_or_insert_with(|| BackupStatus { tried_at: now, ..BackupStatus::default() });
    let before = before.and_then(backup_plan_from_spec);
    // A user who names another destination expects other content there.
    if before.as_ref().is_none_or(|before| !before.has_same_destination(&plan)) {
        status.destinations = Some(KnownDestinations::default());
    }
    // The change may have fixed the problem, so retry a failed backup after the shortest delay.
    if before.is_none_or(|before| !before.eq_ignoring_schedule(&plan)) {
        status.failures = status.failures.min(1);
    }
}

impl VolumeBackupPlan {
    /// Whether both plans write the same backups to the same destination, ignoring their schedules.
    #[must_use]
    pub fn eq_ignoring_schedule(&self, other: &Self) -> bool {
        (&self.to, &self.secret, &self.command) == (&other.to, &other.secret, &other.command)
            && self.password_secret() == other.password_secret()
            && self.allows_long_pause == other.allows_long_pause
    }

    fn has_same_destination(&self, other: &Self) -> bool {
        self.to.trim_end_matches('/') == other.to.trim_end_matches('/')
            && self.repository.is_some() == other.repository.is_some()
    }

    /// Returns the name of the secret with the repository's password, or `None` if backups are tars.
    #[must_use]
    pub fn password_secret(&self) -> Option<&str> {
        self.repository.as_ref().map(|repository| repository.password_secret.as_str())
    }
}

/// Lists the nodes on which a service's volumes are likely to be created or found.
#[must_use]
pub fn candidate_nodes_for_volumes(store: &Store, spec: &ServiceSpec) -> Vec<NodeId> {
    let is_eligible = |node: &&Arc<Node>| {
        node.status.state == NodeState::Ready
            && node.spec.availability == Availability::Active
            && meets_constraints(&spec.task.placement, node)
    };
    let names = SlotVolumeMounts::for_service_spec(spec, 1).volume_names();
    let (holders, others): (Vec<_>, Vec<_>) = store
        .nodes()
        .filter(is_eligible)
        .partition(|node| names.iter().any(|name| volumes::node_has_volume(node, name)));
    let nodes = if holders.is_empty() { others } else { holders };
    nodes.into_iter().map(|node| node.id.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp(1_800_000_000_000_000_000);

    fn spec(schedule: &str, to: &str) -> ServiceSpec {
        let labels = [("skep.backup", schedule), ("skep.backup-to", to), ("skep.backup-secret", "keys")];
        ServiceSpec { labels: labels.map(|(key, value)| (key.into(), value.into())).into(), ..ServiceSpec::default() }
    }

    #[test]
    fn a_plan_that_cannot_work_is_refused_only_when_it_is_new() {
        let good = spec("@daily", "/mnt");
        for (bad, reason) in [
            (spec("@daily", "https://s3.eu-west-1.amazonaws.com/"), "names no bucket"),
            (spec("@daily", "http://10.0.0.2:9000"), "names no bucket"),
            (spec("@daily", "https://fsn1.your-objectstorage.com/?x=/y"), "names no bucket"),
            (spec("@daily", "https:///bucket"), "names no bucket"),
        ] {
            assert!(validate_new_backup_plan(&bad, None).unwrap_err().message.contains(reason));
            assert!(validate_new_backup_plan(&bad, Some(&good)).is_err());
            validate_new_backup_plan(&bad, Some(&bad)).unwrap();
        }
    }

    #[test]
    fn a_host_may_name_the_bucket() {
        for (host, names_bucket) in [
            ("my.bucket.s3.eu-west-1.amazonaws.com", true),
            ("b.s3-eu-west-1.amazonaws.com", true),
            ("b.s3.us-west-004.backblazeb2.com", true),
            ("b.fsn1.your-objectstorage.com", true),
            ("b.storage.googleapis.com", true),
            ("storage.googleapis.com", false),
            ("account.eu.r2.cloudflarestorage.com", false),
            ("bucket.vpce-1a.s3.us-east-1.vpce.amazonaws.com", false),
            ("s3.example.com:9000", false),
        ] {
            let checked = validate_new_backup_plan(&spec("@daily", &format!("https://{host}")), None);
            assert_eq!(checked.is_ok(), names_bucket, "{host}");
        }
    }

    #[test]
    fn a_new_destination_shortens_the_delay_of_a_retry() {
        let backup = Some(BackupStatus { failures: 9, ..BackupStatus::default() });
        let mut service = Service { spec: spec("@daily", "/mnt"), backup, ..Service::default() };
        sync_backup_status(&mut service, Some(&spec("@hourly", "/mnt")), NOW);
        assert_eq!(service.backup.as_ref().unwrap().failures, 9);
        sync_backup_status(&mut service, Some(&spec("@daily", "/typo")), NOW);
        assert_eq!(service.backup.unwrap().failures, 1);
    }
}
