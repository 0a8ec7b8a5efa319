//! The releases of a stack, under `/skep/stacks/NAME/releases`.

use crate::{RedactedString, is_default, wire};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// Status of a release that is being deployed, or whose deploy was interrupted.
pub const UNFINISHED: &str = "unfinished";
/// Status of a release whose services all came up.
pub const SUCCEEDED: &str = "succeeded";
/// Status of a release that failed, after which the services got their previous specs back.
pub const ROLLED_BACK: &str = "rolled back";
/// Status of a release that failed and may still be deployed in part.
pub const FAILED: &str = "failed";

wire! {
    /// Everything that is needed to deploy one state of a stack again. The daemon sets the number, status and time.
    pub Release {
        number: u64,
        status: String,
        /// Whether the leader is rolling it out, or back.
        #[serde(skip_serializing_if = "is_default")]
        is_in_progress: bool,
        /// Why it has failed, in one line.
        #[serde(skip_serializing_if = "is_default")]
        cause: String,
        /// RFC 3339.
        created_at: String,
        /// `user@host`, as the client reported it.
        author: String,
        /// The stacks of the limited identity that has written its specs. Empty for an administrator.
        #[serde(skip_serializing_if = "is_default")]
        author_stacks: BTreeSet<String>,
        /// The Git commit of the project's directory, or empty if it has none.
        commit: String,
        /// If a rollback made this release, the number of the release that first deployed its services.
        #[serde(skip_serializing_if = "is_default")]
        rollback_to: Option<u64>,
        /// In dependency order.
        services: Vec<ReleasedService>,
        /// The names of the services that were not in the files, and kept running.
        #[serde(skip_serializing_if = "is_default")]
        left_in_place: Vec<String>,
        /// The bodies of `/networks/create`, by name.
        networks: BTreeMap<String, Value>,
        external_networks: Vec<String>,
        /// Missing in the releases of 0.4.
        #[serde(skip_serializing_if = "is_default")]
        variables: Option<crate::variable::VariableSources>,
        /// The text of the compose files as they were written, by name. Empty if they are large or hold a secret.
        #[serde(skip_serializing_if = "is_default")]
        compose_files: BTreeMap<String, RedactedString>,
    }
}

wire! {
    /// An entry of `GET /skep/releases`, which has the newest release of each stack.
    pub NewestRelease {
        stack: String,
        number: u64,
        status: String,
        is_in_progress: bool,
        created_at: String,
        /// The number of the last release that has succeeded, or 0.
        current: u64,
    }
}

wire! {
    /// One service of a release.
    pub ReleasedService {
        /// The service's key in the compose file.
        key: String,
        /// The body of `/services/create`. It refers to secrets and configs by name, and never holds their content.
        spec: Value,
        has_health_check: bool,
        depends_on: Vec<ReleasedDependency>,
        #[serde(skip_serializing_if = "is_default")]
        built: BuildOrigin,
    }
}

wire! {
    /// Where and from what the image of a service with a `build` section was built.
    pub BuildOrigin {
        #[serde(rename = "NodeID")]
        node_id: String,
        /// A hash of the build's files and settings, or empty if the build depends on more than those.
        inputs_digest: String,
    }
}

impl ReleasedService {
    /// Returns the name of the service, with the prefix of its stack.
    pub fn name(&self) -> &str {
        self.spec["Name"].as_str().unwrap_or_default()
    }

    /// Returns the image that the service runs in this release.
    pub fn image(&self) -> &str {
        self.spec["TaskTemplate"]["ContainerSpec"]["Image"].as_str().unwrap_or_default()
    }
}

wire! {
    /// One entry of `depends_on`.
    pub ReleasedDependency {
        service: String,
        /// As in a compose file, such as `service_healthy`.
        condition: String,
        required: bool,
        #[serde(skip_serializing_if = "is_default")]
        restart: bool,
    }
}

wire! {
    /// The body of `POST /skep/stacks/NAME/releases/finish`. A client of 0.4 sends none.
    pub ReleaseEnd {
        cause: String,
    }
}

wire! {
    /// The body of `POST /skep/stacks/NAME/check`, which changes nothing. Images, secrets and configs need not exist.
    pub StackCheckRequest {
        /// Whether a service is also refused if the nodes have no room for its replicas.
        requires_room: bool,
        networks: Vec<crate::network::NetworkCreateRequest>,
        /// In dependency order.
        services: Vec<crate::service::ServiceSpec>,
    }
}

wire! {
    /// The body of `POST /skep/stacks/NAME/room`, which fails unless each of the services would find a node.
    pub RoomRequest {
        services: Vec<crate::service::ServiceSpec>,
        /// The other services that are new, or need other room. They compete with those for the nodes.
        competing: Vec<crate::service::ServiceSpec>,
        /// The names of the stack's services whose present tasks make way.
        vacating: Vec<String>,
    }
}

wire! {
    /// Why the managers would refuse networks and services, by their names.
    pub StackCheckResponse {
        networks: BTreeMap<String, String>,
        services: BTreeMap<String, String>,
        /// For each accepted service, the names, by id, of the nodes on which a service of that name has used its bind
        /// mounts. That service may have been removed, and the nodes may have left the swarm.
        #[serde(skip_serializing_if = "is_default")]
        bind_mount_nodes: BTreeMap<String, BTreeMap<String, String>>,
    }
}

wire! {
    /// Response of `POST /skep/secrets/NAME/compare`.
    pub SecretComparison {
        /// Whether the secret has the content and the template driver that the request has.
        is_equal: bool,
    }
}
