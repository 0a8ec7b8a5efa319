//! Services: the spec that clients send, and the state that the swarm adds.

mod request_verdict;
mod spec;

pub use request_verdict::RequestVerdict;
pub use spec::*;

use crate::object_metadata::Version;
use crate::object_metadata::{HasSpec, swarm_object};
use crate::{is_default, wire};
use std::collections::BTreeMap;

/// The header of a log stream whose daemon knows the parameters `history` and `grep`. Such a stream always has frames.
pub const LOG_HISTORY_HEADER: &str = "skep-log-history";
/// The detail of a log line that holds its task's slot: a replica's number, or the node's id for a global service.
pub const LOG_SLOT_DETAIL: &str = "skep.slot";
/// The detail of a kept log line that has the name of its service, if that was removed.
pub const LOG_SERVICE_DETAIL: &str = "skep.removed-service";

swarm_object! {
    /// A stored service, as returned by the API.
    pub Service {
        spec: ServiceSpec,
        #[serde(skip_serializing_if = "is_default")]
        previous_spec: Option<ServiceSpec>,
        endpoint: Endpoint,
        #[serde(skip_serializing_if = "is_default")]
        update_status: Option<UpdateStatus>,
        #[serde(rename = "ServiceStatus", skip_serializing_if = "is_default")]
        status: Option<ServiceStatus>,
        #[serde(skip_serializing_if = "is_default")]
        job_status: Option<JobStatus>,
        /// skep-specific state that has no field in Docker's API.
        #[serde(rename = "Skep", serialize_with = "crate::serialize_with_sorted_keys", skip_serializing_if = "is_default")]
        extensions: Option<ServiceExtensions>,
    }
}

impl HasSpec for Service {
    type Spec = ServiceSpec;

    fn spec(&self) -> &Self::Spec {
        &self.spec
    }
}

impl Service {
    pub fn is_update_waiting(&self) -> bool {
        self.extensions.as_ref().is_some_and(|extensions| extensions.update_waiting)
    }

    /// Returns the spec that new tasks get.
    pub fn spec_in_force(&self) -> &ServiceSpec {
        self.previous_spec.as_ref().filter(|_| self.is_update_waiting()).unwrap_or(&self.spec)
    }

    /// Returns the schedule if this is a scheduled job.
    pub fn schedule(&self) -> Option<&Schedule> {
        self.extensions.as_ref()?.schedule.as_ref()
    }

    /// Returns the ID of the service's image if that image was built on a swarm node instead of pulled from a registry.
    pub fn pinned_image_id(&self) -> Option<&str> {
        self.extensions.as_ref()?.image_id.as_deref()
    }

    /// Returns what requests say about the last update, if it was sent with `watchRequests` and has replaced tasks.
    pub fn request_verdict(&self) -> Option<&RequestVerdict> {
        self.extensions.as_ref()?.request_verdict.as_ref()
    }

    /// Returns the state of the last update, or an empty string if there has been none.
    pub fn update_state(&self) -> &str {
        self.update_status.as_ref().map_or("", |status| &status.state)
    }

    /// Returns the status message of the last update, or an empty string if there has been none.
    pub fn update_message(&self) -> &str {
        self.update_status.as_ref().map_or("", |status| &status.message)
    }
}

wire! {
    pub Endpoint {
        spec: EndpointSpec,
        #[serde(skip_serializing_if = "is_default")]
        ports: Vec<PortConfig>,
        #[serde(rename = "VirtualIPs", skip_serializing_if = "is_default")]
        virtual_ips: Vec<VirtualIp>,
    }
}

wire! {
    pub VirtualIp {
        #[serde(rename = "NetworkID")]
        network_id: String,
        addr: String,
    }
}

wire! {
    pub UpdateStatus {
        state: String,
        #[serde(skip_serializing_if = "is_default")]
        started_at: Option<String>,
        #[serde(skip_serializing_if = "is_default")]
        completed_at: Option<String>,
        #[serde(skip_serializing_if = "is_default")]
        message: String,
    }
}

wire! {
    pub JobStatus {
        job_iteration: Version,
        last_execution: String,
    }
}

wire! {
    pub ServiceStatus {
        running_tasks: u64,
        desired_tasks: u64,
        completed_tasks: u64,
        /// Not in Docker: the replicas of a service that have ended with exit code 0, and are not meant to restart.
        #[serde(skip_serializing_if = "is_default")]
        finished_replicas: u64,
    }
}

wire! {
    /// The status of a service's skep-specific features, such as job schedules, which are configured through `skep.*`
    /// labels.
    pub ServiceExtensions {
        #[serde(rename = "ImageID", skip_serializing_if = "is_default")]
        image_id: Option<String>,
        #[serde(skip_serializing_if = "is_default")]
        schedule: Option<Schedule>,
        #[serde(skip_serializing_if = "is_default")]
        volume_nodes: BTreeMap<String, String>,
        /// The names, by id, of the nodes that have data in the service's bind mounts. They may have left the swarm.
        #[serde(skip_serializing_if = "is_default")]
        bind_mount_nodes: BTreeMap<String, String>,
        /// Whether a rollback would take the service back to the node that its previous spec names.
        #[serde(skip_serializing_if = "is_default")]
        rollback_undoes_move: Option<bool>,
        #[serde(skip_serializing_if = "is_default")]
        volume_risk: Option<String>,
        #[serde(skip_serializing_if = "is_default")]
        backup: Option<BackupStatus>,
        #[serde(skip_serializing_if = "is_default")]
        request_verdict: Option<RequestVerdict>,
        /// Whether the spec is that of an update which waits for its image, while the previous spec is in force.
        #[serde(skip_serializing_if = "is_default")]
        update_waiting: bool,
        /// The error messages of this service's failing background jobs, such as backups or certificate renewals, keyed
        /// by job.
        #[serde(skip_serializing_if = "is_default")]
        troubles: BTreeMap<String, String>,
    }
}

wire! {
    pub BackupStatus {
        succeeded_at: Option<String>,
    }
}

wire! {
    /// The schedule and the recent runs of a scheduled job. Times are RFC 3339.
    pub Schedule {
        pattern: String,
        zone: String,
        next: Option<String>,
        queued: Option<String>,
        runs: Vec<JobRun>,
    }
}

wire! {
    /// One run of a scheduled job.
    pub JobRun {
        /// The run's sequence number (Docker's `JobIteration`), or 0 if the run did not start.
        number: u64,
        due: Option<String>,
        started_at: Option<String>,
        ended_at: Option<String>,
        result: String,
        #[serde(rename = "TaskID")]
        task_id: String,
        #[serde(rename = "NodeID")]
        node_id: String,
        exit_code: Option<i32>,
        error: String,
    }
}

wire! {
    /// Response to creating or updating a service. Only creating returns the ID.
    pub ServiceResponse {
        #[serde(rename = "ID")]
        id: String,
        warnings: Vec<String>,
    }
}

wire! {
    /// Response of `POST /services/NAME/backup`.
    pub BackupResponse {
        /// What was done before the backup, or instead of it, because the request has asked for it.
        #[serde(skip_serializing_if = "is_default")]
        remedies: Vec<String>,
        written: Vec<String>,
        warnings: Vec<String>,
    }
}

wire! {
    /// Names a restic repository.
    pub BackupRepository {
        /// A service, whose settings name the repository; or the repository's directory or URL.
        source: String,
        /// The names of the secrets with the password and with the bucket's keys. Empty for those of the service.
        password_secret: String,
        bucket_secret: String,
        /// The node that reads the repository. May be empty, except for a restore.
        node: String,
    }
}

wire! {
    /// Request of `POST /skep/repository/backups`.
    pub BackupListRequest {
        repository: BackupRepository,
        /// Whether all data is read back and verified first.
        check: bool,
        /// `latest`, an ID or a time. If it is set, only that backup is listed, and an ambiguous choice is refused.
        backup: String,
        /// Whether, instead of a listing, the node checks that it could restore the service's backup with that ID.
        prepare_restore: bool,
    }
}

wire! {
    /// Response of `POST /skep/repository/backups`, with the oldest backup first.
    pub BackupList {
        backups: Vec<RepositoryBackup>,
        warnings: Vec<String>,
    }
}

wire! {
    /// One backup of all volumes of a replica.
    pub RepositoryBackup {
        #[serde(rename = "ID")]
        id: String,
        time: String,
        replica: String,
        volumes: Vec<String>,
        size_bytes: u64,
        /// What the backup has added to the repository, after deduplication and compression.
        added_bytes: u64,
    }
}

wire! {
    /// Request of `POST /skep/repository/restore` and `/skep/repository/download`.
    pub BackupRestoreRequest {
        repository: BackupRepository,
        /// `latest`, an ID or a time.
        backup: String,
        /// May be empty if only one replica has backups of the volume.
        replica: String,
        /// The volume's name in the backup, if that is not `volume`.
        source_volume: String,
        volume: String,
        force: bool,
    }
}

wire! {
    /// Response of `GET /skep/volumes/NAME/download`. The totals are zero until they are known.
    pub DownloadProgress {
        files: u64,
        bytes: u64,
        total_files: u64,
        total_bytes: u64,
        /// The names of the running containers that use the volume.
        containers: Vec<String>,
    }
}

wire! {
    /// Response of `POST /skep/repository/restore`.
    pub BackupRestoreResponse {
        backup: RepositoryBackup,
        /// The volume that keeps the previous content, if there was any.
        replaced_volume: String,
    }
}

wire! {
    /// Request of `POST /swarm/repository/fetch`, which loads the images of a swarm's backup and returns its state.
    pub SwarmBackupFetchRequest {
        /// The directory or URL of the swarm's repository.
        repository: String,
        password: crate::RedactedString,
        /// The lines that a secret with a bucket's keys has.
        bucket_keys: crate::RedactedString,
        /// `latest`, an ID or a time.
        backup: String,
    }
}

wire! {
    /// Response of `POST /swarm/repository/fetch`.
    pub SwarmBackupFetchResponse {
        backup: RepositoryBackup,
        /// The body for `POST /swarm/restore` in base64. Its passphrase is the repository's password.
        state: String,
        warnings: Vec<String>,
    }
}

impl RepositoryBackup {
    /// Returns the ID as restic shows it.
    pub fn short_id(&self) -> &str {
        self.id.get(..8).unwrap_or(&self.id)
    }
}
