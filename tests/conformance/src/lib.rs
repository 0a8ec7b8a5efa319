//! A test lab for stock Docker clients: a [`Host`] in its own network namespace running a skep daemon, an outside
//! machine next to it, and third-party clients. A [`Lab`] has several machines.
//!
//! Tests assert on client output and kernel state, never on skep's logs. Dropping a [`Host`] removes everything it
//! created.

pub mod docker;
pub mod host;
pub mod leftovers;
mod machine;
pub mod manual;
mod second_try;
pub mod terminal;
pub mod trials;

pub use host::Host;
pub use machine::Machine;
pub use second_try::with_second_try;
pub use skep_lab::{Cli, Client, Guest, HostNodejs, KillOnDrop, Lab, Node, Options, client, wait};
