//! The web console: the pages in `web/`, and logins and roles in front of a daemon's API.
//!
//! A session is a token that the page sends in a header. There is no cookie, so no other site can make a browser
//! act, and no other port of the same host learns the token.

mod answer;
mod commands;
mod daemon;
mod files;
mod listen;
mod policy;
mod routes;
mod sessions;
mod terminals;
pub mod users;

pub use commands::Program;
pub use daemon::{Dial, Stream};
pub use listen::{Access, Console};
