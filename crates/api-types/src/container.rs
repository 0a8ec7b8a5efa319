//! Containers, and the settings that containers share with services.

pub use crate::container_config::Healthcheck;
pub use crate::host_config::{PortBinding, Ulimit};

use crate::container_config::Config;
use crate::host_config::{HostConfig, PortBindings};
use crate::mount::MountPoint;
use crate::network_endpoint::EndpointSettings;
use crate::{is_default, wire};
use std::collections::BTreeMap;

wire! {
    /// An entry of `GET /containers/json`. The sizes are only set on request, and negative if unknown.
    pub ContainerSummary {
        id: String,
        names: Vec<String>,
        image: String,
        #[serde(rename = "ImageID")]
        image_id: String,
        command: String,
        created: i64,
        ports: Vec<PortSummary>,
        #[serde(skip_serializing_if = "is_default")]
        size_rw: i64,
        #[serde(skip_serializing_if = "is_default")]
        size_root_fs: i64,
        labels: BTreeMap<String, String>,
        state: String,
        status: String,
        host_config: SummaryHostConfig,
        /// Present since API 1.52.
        #[serde(skip_serializing_if = "is_default")]
        health: Option<HealthSummary>,
        network_settings: SummaryNetworks,
        mounts: Vec<MountPoint>,
    }
}

impl ContainerSummary {
    /// Returns the container's first name, without the leading slash.
    pub fn name(&self) -> &str {
        self.names.first().map_or("", |name| name.trim_start_matches('/'))
    }
}

wire! {
    pub HealthSummary {
        status: String,
        failing_streak: u32,
    }
}

wire! {
    pub SummaryHostConfig {
        network_mode: String,
        #[serde(skip_serializing_if = "is_default")]
        annotations: BTreeMap<String, String>,
    }
}

wire! {
    pub SummaryNetworks {
        networks: BTreeMap<String, EndpointSettings>,
    }
}

wire! {
    /// An exposed port. `ip` and `public_port` are set if it is published.
    #[derive(Eq, PartialOrd, Ord)]
    pub PortSummary {
        #[serde(rename = "IP", skip_serializing_if = "is_default")]
        ip: String,
        private_port: u16,
        #[serde(skip_serializing_if = "is_default")]
        public_port: u16,
        #[serde(rename = "Type")]
        kind: String,
    }
}

wire! {
    /// Response of `GET /containers/NAME/top`.
    pub TopResponse {
        titles: Vec<String>,
        processes: Vec<Vec<String>>,
    }
}

wire! {
    /// The parts of `GET /containers/NAME/json` that the CLI reads.
    pub ContainerDetails {
        id: String,
        state: ContainerState,
        name: String,
        created: String,
        /// The ID of the image.
        image: String,
        mounts: Vec<MountPoint>,
        config: Box<Config>,
        host_config: Box<HostConfig>,
        network_settings: NetworkDetails,
    }
}

wire! {
    pub NetworkDetails {
        networks: BTreeMap<String, EndpointSettings>,
        /// The bindings of each exposed port, such as `80/tcp`.
        ports: PortBindings,
    }
}

wire! {
    pub ContainerState {
        status: String,
        running: bool,
        paused: bool,
        restarting: bool,
        #[serde(rename = "OOMKilled")]
        oom_killed: bool,
        dead: bool,
        pid: i64,
        exit_code: i64,
        error: String,
        started_at: String,
        finished_at: String,
        #[serde(skip_serializing_if = "is_default")]
        health: Option<Health>,
    }
}

wire! {
    pub Health {
        status: String,
        failing_streak: i64,
        log: Vec<HealthProbe>,
    }
}

wire! {
    pub HealthProbe {
        start: String,
        end: String,
        exit_code: i64,
        output: String,
    }
}

wire! {
    /// Response of `POST /containers/create`.
    pub ContainerCreated {
        id: String,
        warnings: Vec<String>,
    }
}

wire! {
    /// Response of `POST /containers/NAME/update`.
    pub Warnings {
        warnings: Vec<String>,
    }
}

wire! {
    /// Response of `POST /containers/NAME/wait`.
    pub WaitResponse {
        status_code: Option<i64>,
        error: WaitError,
    }
}

wire! {
    pub WaitError {
        message: String,
    }
}

wire! {
    /// An entry of `GET /containers/NAME/changes`.
    pub FileChange {
        path: String,
        /// The kind of change: 0 for modified, 1 for added and 2 for deleted.
        kind: u8,
    }
}

wire! {
    /// The parts of `GET /exec/ID/json` that the CLI reads.
    pub ExecState {
        running: bool,
        exit_code: Option<i64>,
    }
}

wire! {
    /// Response to creating an exec, or to committing a container.
    pub IdResponse {
        id: String,
    }
}
