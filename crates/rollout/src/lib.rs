//! The operations that take many requests: rolling out a [`release`], a [`restore`] of a service, preparing a
//! [`fork`], and the [`wait`] for tasks that all of them need.
//!
//! They reach the swarm only through the HTTP API of a [`Session`]. So the leader runs them with exactly the rights of
//! their submitter, and a client can run the same code against managers that are too old for that.

pub mod downloads;
pub mod driver;
mod error;
pub mod fork;
pub mod release;
pub mod requests;
pub mod restore;
mod session;
pub mod specs;
#[cfg(test)]
mod testing;
pub mod wait;

pub use error::{DAEMON_ERROR_PREFIX, Error, Result};
pub use session::{Request, Session};
