//! The managers' and the nodes' work for forks: creating one, copying its data, removing it, and starting drills.
//!
//! The steps of its preparation are in `skep_rollout::fork`, and what is stored is in `skep_cluster::forks`.

mod copies;
mod creation;
mod from_backups;
mod messages;
mod node_side;
mod removal;
mod source_values;
mod upkeep;

pub use copies::copy_data;
pub use creation::{create_fork, describe_fork, set_times};
pub use messages::NODE_PATH;
pub use node_side::serve_job;
pub use removal::request_removal;
pub use source_values::find_source_value;
pub use upkeep::run_upkeep;
