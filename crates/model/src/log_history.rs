//! The routes on which a node serves the logs of its ended tasks to managers.

pub const PREFIX: &str = "/skep/log-history/";
/// Streams the lines of each `service`, or only of one `task`.
pub const LINES_PATH: &str = "/skep/log-history/lines";
/// Lists the ids of the services that have kept logs or containers on the node.
pub const SERVICES_PATH: &str = "/skep/log-history/services";
/// Removes the logs of one `service`.
pub const FORGET_PATH: &str = "/skep/log-history/forget";
