//! Converts a project to the same API objects that `docker stack deploy` creates.

mod as_compose;
mod deploy;
mod local;
mod mounts;
mod networks;
mod port_addresses;
mod secrets_and_configs;
mod service;
mod skep_extensions;
mod variables;

use crate::dependency_order;
use crate::error::Result;
use crate::file_reader::FileReader;
use crate::project::{Dependency, Project};
use crate::reading::Reading;
use crate::refusals::Refusals;
pub use local::{
    BuildSpec, FileToCopy, LifecycleHook, LocalService, SingleHostNetwork, SingleHostProject, SingleHostVolume,
    WatchAction, WatchRule,
};
use skep_api_types::Lossless;
use skep_api_types::mount::Driver;
use skep_api_types::network::NetworkCreateRequest;
use skep_api_types::service::ServiceSpec;
pub use skep_settings::{STACK_IMAGE_LABEL as IMAGE_LABEL, STACK_LABEL as NAMESPACE_LABEL};
use std::collections::BTreeMap;
use std::fmt;

/// The objects of a stack, under their full names including the stack prefix.
#[derive(Debug, Default)]
pub struct Stack {
    /// The networks to create if missing, each with its name and `/networks/create` body.
    pub networks: Vec<(String, Lossless<NetworkCreateRequest>)>,
    /// External networks, which must already exist.
    pub external_networks: Vec<String>,
    pub secrets: Vec<SecretOrConfigSpec>,
    pub configs: Vec<SecretOrConfigSpec>,
    /// The services in dependency order.
    pub services: Vec<StackService>,
}

/// A secret or config to create, with the body of `/secrets/create` or `/configs/create`.
pub struct SecretOrConfigSpec {
    pub name: String,
    pub body: skep_api_types::secret::SecretOrConfigSpec,
}

/// Formats the object without its request body, which may contain a secret.
impl fmt::Debug for SecretOrConfigSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileObject").field("name", &self.name).finish_non_exhaustive()
    }
}

/// A service to create or update.
#[derive(Debug, Clone, Default)]
pub struct StackService {
    /// The service's key in the compose file.
    pub key: String,
    pub name: String,
    /// The image name as written in the file.
    pub image: String,
    /// The body of `/services/create`. `SecretID` and `ConfigID` must still be filled in from `SecretName` and
    /// `ConfigName`.
    pub spec: Lossless<ServiceSpec>,
    pub depends_on: Vec<Dependency>,
    /// Whether the file defines a health check for the service.
    pub has_health_check: bool,
    /// Whether the file sets `healthcheck.start_interval`. The spec does not tell zero from unset.
    pub has_start_interval: bool,
    /// Whether the file says `restart: "no"` and has no `deploy.restart_policy`. The spec then has no restart policy,
    /// because the meaning depends on whether the service is already deployed.
    pub has_restart_no: bool,
    /// Whether each deploy asks the registry for a newer image.
    pub always_pulls: bool,
}

impl Project {
    /// Converts the project to the objects of the stack `stack`.
    ///
    /// # Errors
    /// A value is invalid, a referenced object is undefined, or a file cannot be read.
    pub fn to_stack(&self, stack: &str, files: &dyn FileReader) -> Result<Stack> {
        if self.reading == Reading::Compose {
            let (converted, refusals) = self.to_partial_stack(stack, files);
            return refusals.into_result().map(|()| converted);
        }
        let namespace = StackNamespace(stack);
        let mut services = Vec::new();
        for key in dependency_order::services_in_start_order(self)? {
            services.push(service::convert_service(self, &key, &namespace)?);
        }
        let (networks, external_networks) = networks::convert_stack_networks(self, &namespace)?;
        let mut converted = Stack {
            networks,
            external_networks,
            secrets: secrets_and_configs::convert_secrets_or_configs(
                self,
                secrets_and_configs::SecretOrConfigKind::Secret,
                &namespace,
                files,
            )?,
            configs: secrets_and_configs::convert_secrets_or_configs(
                self,
                secrets_and_configs::SecretOrConfigKind::Config,
                &namespace,
                files,
            )?,
            services,
        };
        variables::pin_variables(self, stack, &mut converted.services, &converted.secrets)?;
        Ok(converted)
    }

    /// Converts as much as possible of a project that is read as Compose does, so that the caller can add its own
    /// refusals. The stack must not be deployed if there are any.
    pub fn to_partial_stack(&self, stack: &str, files: &dyn FileReader) -> (Stack, Refusals) {
        as_compose::convert_stack(self, &StackNamespace(stack), files)
    }
}

/// The stack's name, which prefixes the names of its objects.
struct StackNamespace<'a>(&'a str);

impl StackNamespace<'_> {
    fn prefixed_name(&self, name: &str) -> String {
        format!("{}_{name}", self.0)
    }

    /// Returns the labels in `node` plus the stack's namespace label.
    fn labels_with_namespace(&self, node: Option<&crate::yaml_tree::Node>) -> BTreeMap<String, String> {
        let mut labels = mapping_to_string_map(node);
        labels.insert(NAMESPACE_LABEL.into(), self.0.into());
        labels
    }
}

/// Converts a mapping of scalars to a map of strings. Null becomes an empty string.
fn mapping_to_string_map(node: Option<&crate::yaml_tree::Node>) -> BTreeMap<String, String> {
    let entries = node.into_iter().flat_map(crate::yaml_tree::Node::entries);
    entries.map(|(key, value)| (key.clone(), value.as_text().unwrap_or_default())).collect()
}

/// Converts a list of scalars to strings.
fn list_to_strings(node: Option<&crate::yaml_tree::Node>) -> Vec<String> {
    node.map_or(&[][..], crate::yaml_tree::Node::list_items)
        .iter()
        .filter_map(crate::yaml_tree::Node::as_text)
        .collect()
}

/// Converts the `driver` of `node`, with the options under `options_key`.
fn convert_driver(node: &crate::yaml_tree::Node, options_key: &str) -> Driver {
    Driver { name: node.get_string_or_empty("driver"), options: mapping_to_string_map(node.get(options_key)) }
}
