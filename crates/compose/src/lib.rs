//! Converts compose files to Docker API objects. The crate does no I/O: it reads files through [`FileReader`] and takes
//! the environment as an argument.
//!
//! [`load`] parses the YAML, interpolates variables, validates the schema, expands the short syntax, resolves `extends`
//! and `include`, and merges the files into a project. [`Project::to_stack`] converts that to the networks, secrets,
//! configs and services (in start order) that `docker stack deploy` would create. [`Project::to_single_host`] converts
//! it to the containers, networks and volumes that `docker compose` would create on one host.

mod command_splitting;
mod convert;
mod dependency_order;
mod dotenv;
mod error;
mod file_reader;
mod interpolate;
mod key_fates;
mod literal_braces;
mod load;
mod long_syntax;
mod merge;
mod mounted_paths;
mod project;
mod project_name;
mod reading;
mod refusals;
mod schema;
mod schema_keys;
mod schema_types;
mod service_env;
mod short_syntax;
mod stored_variables;
mod task_env;
mod type_coercion;
mod units;
mod yaml;
mod yaml_tree;
mod yaml_writer;

pub use convert::{
    BuildSpec, FileToCopy, IMAGE_LABEL, LifecycleHook, LocalService, NAMESPACE_LABEL, SecretOrConfigSpec,
    SingleHostNetwork, SingleHostProject, SingleHostVolume, Stack, StackService, WatchAction, WatchRule,
};
pub use dotenv::parse_dotenv;
pub use error::{Error, Result, SourcePosition};
pub use file_reader::{ComposeFileInput, FileReader};
pub use interpolate::VariableReference;
pub use literal_braces::escape_literal_braces;
pub use load::{
    DeployLoadOptions, LoadRequest, SingleHostLoadOptions, find_stack_name, load, load_for_deploy, load_stack,
    read_env_file,
};
pub use mounted_paths::{MountedPath, MountedPaths};
pub use project::{Dependency, DependsOnCondition, Project};
pub use reading::Reading;
pub use refusals::Refusals;
pub use task_env::TaskEnv;
pub use yaml::FILE_BYTES_MAX;
