//! Finds a restic repository and its secrets, and runs jobs on it.

use crate::bucket::{RetryBudget, S3Bucket};
use crate::known_destinations::{destinations_of_service, knows_destinations};
use crate::older_nodes;
use crate::repository::{self, BucketFiles, JobReport, RepositoryAction, RepositoryJob};
use skep_manager::{ControlApi, VolumeBackupPlan};
use skep_model::backup_status::KnownDestinations;
use skep_model::feature_level::FeatureLevel;
use skep_model::id::NodeId;
use skep_model::secret::SecretSpec;
use skep_model::service::Service;
use skep_model::{Error, ErrorKind, Result};
use skep_node_client::NodeClient;
use skep_restic::RepositoryError;

const NO_BACKUP_YET: &str =
    "the first backup creates it, and a renamed service has left its backups under the old name";

/// The repository of the swarm's own backups. No service can have this name.
pub(crate) const SWARM_REPOSITORY_NAME: &str = "_swarm";

/// A repository and what opens it. It has no `Debug`, because it holds secrets.
pub(crate) struct RepositoryAccess {
    /// A directory or a URL.
    pub(crate) location: String,
    /// The name of the secret with the password, if it comes from one.
    password_secret: Option<String>,
    pub(crate) password: String,
    /// It is `None` for a directory.
    bucket_keys: Option<SecretSpec>,
    /// Where the plan has written before.
    pub(crate) known: KnownDestinations,
    /// The service whose repository this is, or `None` for any other.
    service: Option<String>,
}

/// Returns the directory or URL of a service's repository. Each service has its own, so a node that runs one service
/// cannot reach the backups of another, and their locks never conflict.
pub(crate) fn repository_location(service: &Service, plan: &VolumeBackupPlan) -> String {
    format!("{}/{}", plan.to.trim_end_matches('/'), service.spec.name)
}

/// Checks a repository's location that a user has given. The error does not quote it, since a URL may hold a password.
pub(crate) fn validate_location(location: &str) -> Result<()> {
    let is_url = location.starts_with("https://") || location.starts_with("http://");
    if location.starts_with('/') || (is_url && !location.contains(['@', '?', '#'])) {
        return Ok(());
    }
    Err(Error::invalid("give a repository as /DIRECTORY/NAME or https://HOST/BUCKET[/DIRECTORY]/NAME"))
}

impl RepositoryAccess {
    pub(crate) fn of_service(control: &ControlApi, service: &Service, plan: &VolumeBackupPlan) -> Result<Self> {
        let name = &service.spec.name;
        let password_secret = plan.password_secret().ok_or_else(|| {
            Error::invalid(format!(
                "the backups of service {name} are tars, not a repository: for one, set --backup-password-secret"
            ))
        })?;
        Self::new(control, repository_location(service, plan), password_secret, &plan.secret, Some(service))
    }

    /// Looks the secrets up as the labels of `service` would name them. `bucket_secret` is ignored for a directory.
    pub(crate) fn new(
        control: &ControlApi,
        location: String,
        password_secret: &str,
        bucket_secret: &str,
        service: Option<&Service>,
    ) -> Result<Self> {
        let find = |name: &str| {
            let missing = || Error::not_found(format!("secret not found: {name}"));
            let secret = control.unredacted_secret(name, service).ok_or_else(missing)?;
            // This lookup hides only the previous versions that are kept for rollbacks.
            control.secret(secret.id.as_str()).map(|_| secret.spec).map_err(|_| missing())
        };
        let password = find(password_secret)?;
        let bucket_keys = (!location.starts_with('/')).then(|| find(bucket_secret)).transpose()?;
        Ok(Self {
            location,
            password: read_password(&password)?,
            password_secret: Some(password.name),
            bucket_keys,
            known: service.map(|service| destinations_of_service(control, service)).unwrap_or_default(),
            service: service.map(|service| service.spec.name.clone()),
        })
    }

    pub(crate) fn without_swarm(location: String, password: String, bucket_keys: Option<SecretSpec>) -> Self {
        Self {
            location,
            password_secret: None,
            password,
            bucket_keys,
            known: KnownDestinations::default(),
            service: None,
        }
    }

    /// Returns `None` for a directory.
    pub(crate) async fn open_bucket(&self) -> Result<Option<S3Bucket>> {
        let Some(keys) = &self.bucket_keys else { return Ok(None) };
        Box::pin(S3Bucket::open(&self.location, keys, String::new(), RetryBudget::Backup)).await.map(Some)
    }

    pub(crate) fn is_directory(&self) -> bool {
        self.bucket_keys.is_none()
    }

    /// Returns the node under which the repository is recorded when `node` opens it. A bucket is the same for all.
    pub(crate) fn node_of_location(&self, node: &NodeId) -> NodeId {
        if self.is_directory() { node.clone() } else { NodeId::default() }
    }

    /// Returns the ID that the repository had when `node` last wrote a backup to it.
    pub(crate) fn known_id(&self, node: &NodeId) -> Option<&str> {
        self.known.id_at(&self.location, &self.node_of_location(node))
    }

    /// Runs a job on `node`. If the repository does not exist, the error is [`ErrorKind::NotFound`].
    ///
    /// Another repository than the known one can be listed, with a warning, and restored from. All else fails.
    pub(crate) async fn run(&self, control: &ControlApi, node: &NodeId, action: RepositoryAction) -> Result<JobReport> {
        use RepositoryAction::{BackUp, Check, Download, FreeSpace, List, PrepareRestore, Restore, Unlock};
        let is_old = !knows_destinations(control, node);
        let known_id = self.known_id(node);
        let (needs_current_node, expected_id) = match &action {
            BackUp { backup, .. } => (backup.is_of_identity, known_id),
            Check => (false, known_id),
            Unlock | FreeSpace { .. } => (true, known_id),
            PrepareRestore { .. } | Download(_) => (true, None),
            List | Restore(_) => (false, None),
        };
        if is_old && needs_current_node {
            let reason = Error::conflict(format!("this needs skep {}: upgrade it", FeatureLevel::BACKUP_DESTINATIONS));
            return Err(NodeClient::new(control, node).name_in_error(reason));
        }
        // An older node would create a missing repository.
        if is_old && known_id.is_some() && matches!(action, BackUp { .. }) {
            self.send_job(control, node, List, None).await?;
        }
        let mut report = self.send_job(control, node, action, expected_id).await?;
        if known_id.is_some_and(|id| !id.is_empty() && !is_old && id != report.repository_id) {
            report.warnings.push(format!("repository {}: {}", self.location, RepositoryError::Different));
        }
        Ok(report)
    }

    async fn send_job(
        &self,
        control: &ControlApi,
        node: &NodeId,
        action: RepositoryAction,
        expected_id: Option<&str>,
    ) -> Result<JobReport> {
        let on_node = |error| NodeClient::new(control, node).name_in_error(error);
        if control.node(node.as_str()).is_err() {
            let reason = "it is no longer in the swarm: give --node with a node that has the repository";
            return Err(on_node(Error::conflict(reason)));
        }
        if !older_nodes::supports_multi_volume_backups(control, node) {
            return Err(on_node(Error::conflict("its skep is too old for backup repositories: upgrade it")));
        }
        let bucket = self.open_bucket().await?;
        let directory = self.is_directory().then(|| self.location.clone().into());
        let job = RepositoryJob {
            password: self.password.clone(),
            directory,
            action,
            expected_id: expected_id.map(str::to_owned),
        };
        let connection = NodeClient::new(control, node).connect(repository::NODE_PATH, &[]).await;
        let connection = connection.map_err(|error| on_node(Error::unavailable(error.message)))?;
        let files = bucket.as_ref().map(|bucket| bucket as &dyn BucketFiles);
        let outcome = Box::pin(repository::run_job(connection, &job, files)).await;
        let broken = |error| on_node(Error::unavailable(format!("the stream from the node was interrupted: {error}")));
        outcome.map_err(broken)?.map_err(|error| on_node(self.explain(&error, node)))
    }

    /// Adds the next step to an error that `node` has met.
    pub(crate) fn explain(&self, error: &RepositoryError, node: &NodeId) -> Error {
        let (kind, advice) = match error {
            RepositoryError::Volume(reason) => return Error::conflict(reason.clone()),
            RepositoryError::Missing if self.known_id(node).is_some() => (
                ErrorKind::NotFound,
                format!(", although backups were written to it: {}", self.advice_on_replacement()),
            ),
            RepositoryError::Different => (ErrorKind::Conflict, format!(": {}", self.advice_on_replacement())),
            RepositoryError::Missing if self.password_secret.is_none() => {
                (ErrorKind::NotFound, ": give the destination of the backups, followed by /_swarm".to_owned())
            }
            RepositoryError::Missing if self.is_directory() => {
                let elsewhere =
                    "backups from before a move or a failover are on the previous node, which --node selects";
                (ErrorKind::NotFound, format!(": {NO_BACKUP_YET}; {elsewhere}"))
            }
            RepositoryError::Missing => (ErrorKind::NotFound, format!(": {NO_BACKUP_YET}")),
            RepositoryError::WrongPassword => match &self.password_secret {
                Some(secret) => {
                    (ErrorKind::Conflict, format!(": use another secret than {secret}, or add it with restic key add"))
                }
                None => (ErrorKind::Conflict, ": give the content of the swarm's password secret".to_owned()),
            },
            RepositoryError::Damaged(_) => {
                let command = self.backup_command("--accept-destination");
                let advice =
                    format!("if a second try fails too, move the repository aside, and start a new one with {command}");
                (ErrorKind::Internal, format!(": other backups in it may still be whole; {advice}"))
            }
            RepositoryError::Locked(_) => {
                (ErrorKind::Conflict, format!("; if you know that it has, run {}", self.backup_command("--unlock")))
            }
            RepositoryError::Failed(reason) if mentions_lack_of_room(reason) => {
                let command = self.backup_command("--prune");
                (ErrorKind::Internal, format!("; make room, or free a little, lower --backup-keep and run {command}"))
            }
            RepositoryError::Selection(_) => (ErrorKind::Conflict, String::new()),
            RepositoryError::DamagedBackup(_) | RepositoryError::Failed(_) => (ErrorKind::Internal, String::new()),
        };
        Error::new(kind, format!("repository {}: {error}{advice}", self.location))
    }

    fn advice_on_replacement(&self) -> String {
        let repair = if self.is_directory() { "mount its disk" } else { "put its files back" };
        format!("{repair}, or go on without its backups with {}", self.backup_command("--accept-destination"))
    }

    fn backup_command(&self, flag: &str) -> String {
        match &self.service {
            Some(service) => format!("skep service backup {flag} {service}"),
            None if self.location.ends_with(SWARM_REPOSITORY_NAME) => format!("skep swarm backup {flag}"),
            None => format!("skep service backup {flag} SERVICE"),
        }
    }
}

/// The errors of disks and of object stores have no common code for this.
pub(crate) fn mentions_lack_of_room(reason: &str) -> bool {
    let reason = reason.to_ascii_lowercase();
    ["no space", "quota", "almost full", "storagefull"].iter().any(|words| reason.contains(words))
}

/// Reads a password as `restic --password-file` does, so that the same file works for both.
fn read_password(secret: &SecretSpec) -> Result<String> {
    let text = std::str::from_utf8(&secret.data).unwrap_or_default();
    let password = text.trim_start_matches('\u{feff}').trim();
    if password.is_empty() || password.chars().any(char::is_control) {
        let name = &secret.name;
        return Err(Error::invalid(format!(
            "secret {name} must hold a password in one line of UTF-8: create it again"
        )));
    }
    Ok(password.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_one_line_without_the_space_around_it() {
        let read = |data: &[u8]| read_password(&SecretSpec { data: data.to_vec(), ..SecretSpec::default() });
        assert_eq!(read("\u{feff} correct hörse\r\n".as_bytes()).unwrap(), "correct hörse");
        for data in [&b"\n"[..], b"correct\nhorse", b"correct\xff"] {
            assert!(!read(data).unwrap_err().message.contains("correct"));
        }
    }
}
