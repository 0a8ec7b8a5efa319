//! The routes on which a node serves its history to managers: the logs of ended tasks, and past usage.

pub const PREFIX: &str = "/skep/history/";
/// Streams the lines of each `service`, or only of one `task`.
pub const LINES_PATH: &str = "/skep/history/lines";
/// Returns the usage of one `subject` in the periods of `step` seconds from `first` to `last`.
pub const USAGE_PATH: &str = "/skep/history/usage";
/// Lists the ids of the services that have a history or containers on the node.
pub const SERVICES_PATH: &str = "/skep/history/services";
/// Removes the history of one `service`.
pub const FORGET_PATH: &str = "/skep/history/forget";
