//! Services: the spec that clients send, and the state that the swarm adds.

mod spec;

pub use spec::*;

use crate::object_metadata::Version;
use crate::object_metadata::swarm_object;
use crate::{is_default, wire};
use std::collections::BTreeMap;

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

impl Service {
    /// Returns the schedule if this is a scheduled job.
    pub fn schedule(&self) -> Option<&Schedule> {
        self.extensions.as_ref()?.schedule.as_ref()
    }

    /// Returns the ID of the service's image if that image was built on a swarm node instead of pulled from a registry.
    pub fn pinned_image_id(&self) -> Option<&str> {
        self.extensions.as_ref()?.image_id.as_deref()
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
        #[serde(skip_serializing_if = "is_default")]
        volume_risk: Option<String>,
        #[serde(skip_serializing_if = "is_default")]
        backup: Option<BackupStatus>,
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
        written: Vec<String>,
        warnings: Vec<String>,
    }
}
