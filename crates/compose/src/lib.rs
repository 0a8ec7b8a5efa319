//! Compose files: text in, the API's objects out.
//!
//! Pure: files come through [`Files`], the environment is an argument, nothing is sent
//! anywhere. [`load`] reads, substitutes, checks and merges; [`Project::to_stack`] gives
//! the objects of a stack, the same ones that `docker stack deploy` makes of the file;
//! [`Project::to_local`] gives the containers, networks and volumes of one machine, as
//! `docker compose` makes them.
//!
//! ```text
//! text ─ yaml ─► tree ─ interpolate ─ schema ─ canonical ─► long forms ─ extends, include,
//! merge ─► project ─ convert ─► networks, secrets, configs, services in start order
//! ```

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
