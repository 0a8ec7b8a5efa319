//! Secrets and configs, which have the same JSON.

use crate::mount::Driver;
use crate::object_metadata::{HasSpec, swarm_object};
use crate::{is_default, wire};
use std::collections::BTreeMap;

swarm_object! {
    pub SecretOrConfig {
        spec: SecretOrConfigSpec,
    }
}

impl HasSpec for SecretOrConfig {
    type Spec = SecretOrConfigSpec;

    fn spec(&self) -> &Self::Spec {
        &self.spec
    }
}

wire! {
    pub SecretOrConfigSpec {
        name: String,
        labels: BTreeMap<String, String>,
        /// The base64-encoded content if this object is a swarm config. The API never returns the content of a secret.
        #[serde(skip_serializing_if = "is_default")]
        data: Option<String>,
        /// The driver that stores a secret externally. Only Docker daemons support such drivers.
        #[serde(skip_serializing_if = "is_default")]
        driver: Option<Driver>,
        #[serde(skip_serializing_if = "is_default")]
        templating: Option<Driver>,
    }
}
