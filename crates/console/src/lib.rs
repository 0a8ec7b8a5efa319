//! The web console: serves the pages in `web/` and puts logins and roles in front of a daemon's API.
//!
//! A session is a token that the page sends in a header. Without a cookie, cross-site request forgery is impossible and
//! other ports of the same host never see the token.

mod commands;
mod daemon;
mod files;
mod listen;
mod policy;
mod response;
mod routes;
mod sessions;
mod terminals;
pub mod users;

pub use commands::Program;
pub use daemon::{Dial, Stream};
pub use listen::{Access, Console};
