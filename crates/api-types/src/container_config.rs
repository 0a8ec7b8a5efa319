//! The request that creates a container, and the part of its settings that does not depend on the host.

use crate::host_config::{HostConfig, PortBinding};
use crate::network_endpoint::EndpointSettings;
use crate::{EmptyJsonObject, is_default, wire};
use serde::{Deserialize, Deserializer, Serialize};
use std::collections::BTreeMap;

/// Body of `POST /containers/create`: a flattened `Config` plus `HostConfig` and `NetworkingConfig`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerCreateRequest {
    #[serde(flatten)]
    pub config: Config,
    #[serde(rename = "HostConfig", deserialize_with = "crate::deserialize_null_as_default")]
    pub host_config: HostConfig,
    #[serde(rename = "NetworkingConfig", deserialize_with = "crate::deserialize_null_as_default")]
    pub networking: NetworkingConfig,
}

impl ContainerCreateRequest {
    /// Exposes `port`, such as `80/tcp`, and adds a binding on the host for it.
    pub fn publish(&mut self, port: String, binding: PortBinding) {
        self.config.exposed_ports.insert(port.clone(), EmptyJsonObject);
        self.host_config.port_bindings.entry(port).or_default().get_or_insert_default().push(binding);
    }
}

wire! {
    pub NetworkingConfig {
        endpoints_config: Endpoints,
    }
}

/// Endpoints by network name. A network's settings may be `null`.
pub type Endpoints = BTreeMap<String, Option<EndpointSettings>>;

wire! {
    /// The Docker API's `Config` object, used to create, inspect and commit containers and to inspect images.
    pub Config {
        hostname: String,
        domainname: String,
        user: String,
        attach_stdin: bool,
        attach_stdout: bool,
        attach_stderr: bool,
        #[serde(skip_serializing_if = "is_default")]
        exposed_ports: BTreeMap<String, EmptyJsonObject>,
        tty: bool,
        open_stdin: bool,
        stdin_once: bool,
        env: Option<Vec<String>>,
        cmd: Option<StringOrList>,
        #[serde(skip_serializing_if = "is_default")]
        healthcheck: Option<Healthcheck>,
        #[serde(skip_serializing_if = "is_default")]
        args_escaped: bool,
        image: String,
        volumes: Option<BTreeMap<String, EmptyJsonObject>>,
        working_dir: String,
        entrypoint: Option<StringOrList>,
        #[serde(skip_serializing_if = "is_default")]
        network_disabled: bool,
        #[serde(skip_serializing_if = "is_default")]
        mac_address: String,
        on_build: Option<Vec<String>>,
        labels: Option<BTreeMap<String, String>>,
        #[serde(skip_serializing_if = "is_default")]
        stop_signal: String,
        #[serde(skip_serializing_if = "is_default")]
        stop_timeout: Option<i64>,
        #[serde(skip_serializing_if = "is_default")]
        shell: Option<Vec<String>>,
    }
}

/// A command line, given in JSON as an array of strings or as a single string.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
#[serde(transparent)]
pub struct StringOrList(pub Vec<String>);

impl<'de> Deserialize<'de> for StringOrList {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum Either {
            One(String),
            Many(Vec<String>),
        }
        Ok(match Option::<Either>::deserialize(deserializer)? {
            None => Self::default(),
            Some(Either::One(word)) => Self(vec![word]),
            Some(Either::Many(words)) => Self(words),
        })
    }
}

wire! {
    /// A health check definition. Durations are in nanoseconds, and zero means inherit.
    pub Healthcheck {
        #[serde(skip_serializing_if = "is_default")]
        test: Vec<String>,
        #[serde(skip_serializing_if = "is_default")]
        interval: i64,
        #[serde(skip_serializing_if = "is_default")]
        timeout: i64,
        #[serde(skip_serializing_if = "is_default")]
        start_period: i64,
        #[serde(skip_serializing_if = "is_default")]
        start_interval: i64,
        #[serde(skip_serializing_if = "is_default")]
        retries: i64,
    }
}

impl Healthcheck {
    /// The check that turns off the image's own.
    pub fn disabled() -> Self {
        Self { test: vec!["NONE".into()], ..Self::default() }
    }

    pub fn is_disabled(&self) -> bool {
        self.test.first().is_some_and(|first| first == "NONE")
    }
}
