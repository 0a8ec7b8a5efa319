//! API types for secrets and configs. A secret's data is write-only and never returned.

pub(crate) use skep_api_types::object_metadata::ObjectId as Id;

use super::swarm::{encode_base64, require_supported_driver};
use super::{FromModel, wrapper};
use crate::filters::Filters;
use base64::Engine as _;
use serde::Deserialize;
use skep_api_types::mount::Driver;
use skep_api_types::object_metadata::Meta;
use skep_api_types::secret::{self as shared, SecretOrConfigSpec};
use skep_model::secret::{Config as ModelConfig, ConfigSpec, Secret as ModelSecret, SecretSpec};
use skep_model::stored::UnknownFields;
use skep_model::{Error, Result};
use std::collections::BTreeMap;

/// The only supported template driver: Go templates.
const TEMPLATE_DRIVER: &str = "golang";
pub(crate) const FILTERS: [&str; 4] = ["id", "label", "name", "names"];

/// The create and update body for both secrets and configs. Does not implement `Debug`, because it may hold a secret.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct SecretOrConfigBody {
    name: Option<String>,
    labels: Option<BTreeMap<String, String>>,
    data: Option<String>,
    driver: Option<Driver>,
    templating: Option<Driver>,
}

/// The fields that secret and config specs share: name, labels, data and the template driver's name.
type SecretOrConfigFields = (String, BTreeMap<String, String>, Vec<u8>, String);

impl SecretOrConfigBody {
    /// Converts to a secret spec.
    ///
    /// # Errors
    /// The data is not base64, or a driver is unsupported.
    pub(crate) fn into_secret(self) -> Result<SecretSpec> {
        let (name, labels, data, template_driver) = self.into_parts()?;
        Ok(SecretSpec { name, labels, data, template_driver, unknown: UnknownFields::NONE })
    }

    /// Converts to a config spec.
    ///
    /// # Errors
    /// The data is not base64, or a driver is unsupported.
    pub(crate) fn into_config(self) -> Result<ConfigSpec> {
        let (name, labels, data, template_driver) = self.into_parts()?;
        Ok(ConfigSpec { name, labels, data, template_driver, unknown: UnknownFields::NONE })
    }

    fn into_parts(self) -> Result<SecretOrConfigFields> {
        require_supported_driver("Driver", self.driver.as_ref(), &[""])?;
        require_supported_driver("Templating", self.templating.as_ref(), &["", TEMPLATE_DRIVER])?;
        let template_driver = self.templating.map(|driver| driver.name).unwrap_or_default();
        let text = self.data.unwrap_or_default();
        let engine = base64::engine::general_purpose::STANDARD;
        // Clients use either standard or URL-safe base64, which differ in two characters.
        let normal: String = text
            .chars()
            .map(|c| {
                if c == '-' {
                    '+'
                } else if c == '_' {
                    '/'
                } else {
                    c
                }
            })
            .collect();
        let data = engine.decode(normal).map_err(|_| Error::invalid("invalid JSON: Data is not base64"))?;
        Ok((self.name.unwrap_or_default(), self.labels.unwrap_or_default(), data, template_driver))
    }
}

wrapper!(SecretOrConfig(shared::SecretOrConfig));

fn templating_driver(driver: &str) -> Option<Driver> {
    (!driver.is_empty()).then(|| Driver { name: driver.to_owned(), ..Driver::default() })
}

impl SecretOrConfig {
    pub(crate) fn from_secret(secret: &ModelSecret) -> Self {
        let spec = SecretOrConfigSpec {
            name: secret.spec.name.clone(),
            labels: secret.spec.labels.clone(),
            data: None,
            driver: None,
            templating: templating_driver(&secret.spec.template_driver),
        };
        Self(shared::SecretOrConfig { id: secret.id.to_string(), meta: Meta::from_model(&secret.meta), spec })
    }

    pub(crate) fn from_config(config: &ModelConfig) -> Self {
        let spec = SecretOrConfigSpec {
            name: config.spec.name.clone(),
            labels: config.spec.labels.clone(),
            data: Some(encode_base64(&config.spec.data)),
            driver: None,
            templating: templating_driver(&config.spec.template_driver),
        };
        Self(shared::SecretOrConfig { id: config.id.to_string(), meta: Meta::from_model(&config.meta), spec })
    }
}

pub(crate) fn matches_filters(id: &str, name: &str, labels: &BTreeMap<String, String>, filters: &Filters) -> bool {
    filters.matches_prefix("id", id)
        && filters.matches_prefix("name", name)
        && filters.matches_exactly("names", name)
        && filters.matches_all_labels("label", labels)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn body(value: serde_json::Value) -> SecretOrConfigBody {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn content_goes_in_and_a_secrets_never_comes_out() {
        let wire = json!({"Name": "s", "Labels": null, "Data": "aHVudGVyMg=="});
        let spec = body(wire.clone()).into_secret().unwrap();
        assert_eq!(spec.data, b"hunter2");
        let secret = ModelSecret { spec, ..ModelSecret::default() };
        let out = serde_json::to_string(&SecretOrConfig::from_secret(&secret)).unwrap();
        assert!(!out.contains("aHVudGVyMg") && !out.contains("Data"), "{out}");
        let config = ModelConfig { spec: body(wire).into_config().unwrap(), ..ModelConfig::default() };
        assert!(serde_json::to_string(&SecretOrConfig::from_config(&config)).unwrap().contains("aHVudGVyMg=="));
    }

    #[test]
    fn unsupported_parts_are_refused() {
        for bad in [
            json!({"Name": "s", "Data": "***"}),
            json!({"Name": "s", "Driver": {"Name": "vault"}}),
            json!({"Name": "s", "Templating": {"Name": "jinja"}}),
        ] {
            assert!(body(bad.clone()).into_secret().is_err(), "{bad}");
        }
        let template = json!({"Name": "s", "Templating": {"Name": "golang"}});
        assert_eq!(body(template).into_config().unwrap().template_driver, "golang");
    }
}
