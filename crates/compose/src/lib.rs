//! Converts compose files to Docker API objects. The crate does no I/O: it reads files through [`Files`] and takes the
//! environment as an argument.
//!
//! [`load`] parses the YAML, interpolates variables, validates the schema, expands the short syntax, resolves `extends`
//! and `include`, and merges the files into a project. [`Project::to_stack`] converts that to the networks, secrets,
//! configs and services (in start order) that `docker stack deploy` would create. [`Project::to_local`] converts it to
//! the containers, networks and volumes that `docker compose` would create on one host.

mod canonical;
mod coerce;
mod convert;
mod dotenv;
mod error;
mod files;
mod interpolate;
mod load;
mod merge;
mod naming;
mod order;
mod project;
mod schema;
mod schema_keys;
mod service_env;
mod shape;
mod short_syntax;
mod tree;
mod units;
mod words;
mod yaml;
mod yaml_writer;

pub use convert::{
    Action, Build, FileObject, Hook, IMAGE_LABEL, Local, LocalNetwork, LocalService, LocalVolume, NAMESPACE_LABEL,
    PlacedFile, Service, Stack, Watch,
};
pub use dotenv::variables;
pub use error::{Error, Position, Result};
pub use files::{Files, Input};
pub use interpolate::Variable;
pub use load::{LocalRequest, Request, load};
pub use project::{Condition, Dependency, Project};
pub use yaml::FILE_BYTES_MAX;
