//! Converts a project to the same API objects that `docker stack deploy` creates.

mod deploy;
mod extensions;
mod files;
mod local;
mod mounts;
mod networks;
mod service;

use crate::error::Result;
use crate::files::Files;
use crate::order;
use crate::project::{Dependency, Project};
pub use local::{Action, Build, Hook, Local, LocalNetwork, LocalService, LocalVolume, PlacedFile, Watch};
use serde_json::{Map, Value as Json};
use std::fmt;

/// The label that names the stack an object belongs to.
pub const NAMESPACE_LABEL: &str = "com.docker.stack.namespace";
/// The service label that holds the image name as written in the file.
pub const IMAGE_LABEL: &str = "com.docker.stack.image";

/// The objects of a stack, under their full names including the stack prefix.
#[derive(Debug)]
pub struct Stack {
    /// The networks to create if missing, each with its name and `/networks/create` body.
    pub networks: Vec<(String, Json)>,
    /// External networks, which must already exist.
    pub external_networks: Vec<String>,
    pub secrets: Vec<FileObject>,
    pub configs: Vec<FileObject>,
    /// The services in dependency order.
    pub services: Vec<Service>,
}

/// A secret or config to create, with the body of `/secrets/create` or `/configs/create`.
pub struct FileObject {
    pub name: String,
    pub body: Json,
}

/// Formats the object without its request body, which may contain a secret.
impl fmt::Debug for FileObject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileObject").field("name", &self.name).finish_non_exhaustive()
    }
}

/// A service to create or update.
#[derive(Debug)]
pub struct Service {
    /// The service's key in the compose file.
    pub key: String,
    pub name: String,
    /// The image name as written in the file.
    pub image: String,
    /// The body of `/services/create`. `SecretID` and `ConfigID` must still be filled in from `SecretName` and
    /// `ConfigName`.
    pub spec: Json,
    pub depends_on: Vec<Dependency>,
    /// Whether the file defines a health check for the service.
    pub has_health_check: bool,
}

impl Project {
    /// Converts the project to the objects of the stack `stack`.
    ///
    /// # Errors
    /// A value is invalid, a referenced object is undefined, or a file cannot be read.
    pub fn to_stack(&self, stack: &str, files: &dyn Files) -> Result<Stack> {
        let namespace = Namespace(stack);
        let mut services = Vec::new();
        for key in order::names(self)? {
            services.push(service::convert(self, &key, &namespace)?);
        }
        let (networks, external_networks) = networks::convert(self, &namespace)?;
        Ok(Stack {
            networks,
            external_networks,
            secrets: files::convert(self, files::Kind::Secret, &namespace, files)?,
            configs: files::convert(self, files::Kind::Config, &namespace, files)?,
            services,
        })
    }
}

/// The stack's name, which prefixes the names of its objects.
struct Namespace<'a>(&'a str);

impl Namespace<'_> {
    fn scope(&self, name: &str) -> String {
        format!("{}_{name}", self.0)
    }

    /// Returns the labels in `node` plus the stack's namespace label.
    fn labels(&self, node: Option<&crate::tree::Node>) -> Map<String, Json> {
        let mut labels = texts(node);
        labels.insert(NAMESPACE_LABEL.into(), self.0.into());
        labels
    }
}

/// Converts a mapping of scalars to a map of strings. Null becomes an empty string.
fn texts(node: Option<&crate::tree::Node>) -> Map<String, Json> {
    let entries = node.into_iter().flat_map(crate::tree::Node::entries);
    entries.map(|(key, value)| (key.clone(), value.as_text().unwrap_or_default().into())).collect()
}

/// Converts a list of scalars to strings.
fn string_list(node: Option<&crate::tree::Node>) -> Vec<String> {
    node.map_or(&[][..], crate::tree::Node::items).iter().filter_map(crate::tree::Node::as_text).collect()
}

fn set_if_some(object: &mut Json, field: &str, value: Option<Json>) {
    if let Some(value) = value {
        object[field] = value;
    }
}
