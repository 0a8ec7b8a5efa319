//! The web console: serves the pages in `web/` and puts logins and roles in front of a daemon's API.
//!
//! A session is a token that the page sends in a header. Without a cookie, cross-site request forgery is impossible and
//! other ports of the same host never see the token.

mod access_policy;
mod commands;
mod daemon_client;
mod listener;
mod response;
mod routes;
mod sessions;
mod static_files;
mod terminals;
pub mod users;

pub use commands::{Command, CommandOutput, CommandRunner};
pub use daemon_client::{DaemonConnector, DaemonStream};
pub use listener::{ConsoleListener, LoginMode};
