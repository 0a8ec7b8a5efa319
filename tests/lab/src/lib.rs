//! Simulates several machines on one host. Each is a set of namespaces (network, mount, PID, UTS, IPC, cgroup) with its
//! own disk, `/run`, address and `skep daemon`. They share one switch with an outside machine.
//!
//! [`Lab`] creates the machines and cleans up after them, including labs whose process was killed. Its methods inject
//! faults: network partitions ([`Lab::cut`], [`Lab::part`]), `kill -9` of a daemon, a frozen machine, and a power cut
//! that drops unsynced data ([`Node::power_off`]).
//!
//! A [`Guest`] is an emulated server with its own kernel on the same switch.
//!
//! Tests observe the lab's state through the kernel and stock clients.

mod cgroups;
pub mod cli;
pub mod client;
mod disk;
mod distance;
mod distant_service;
mod ending;
pub mod frontend;
pub mod greedy_clients;
mod guest;
pub mod history;
mod host_nodejs;
pub mod hungry_build;
mod inside;
pub mod internet;
mod lab;
mod network;
mod node;
mod process;
pub mod sweep;
pub mod traffic;
pub mod wait;
pub mod web_service;

pub use cgroups::below;
pub use cli::Cli;
pub use client::Client;
pub use disk::Disk;
pub use distance::Distance;
pub use distant_service::DistantService;
pub use ending::KillOnDrop;
pub use guest::Guest;
pub use host_nodejs::HostNodejs;
pub use lab::{Lab, Options};
pub use network::{OUTSIDE_ADDRESS, OUTSIDE_ADDRESS_IPV6, SWITCH_SUFFIX, address, address_ipv6};
pub use node::Node;
pub use process::{command_line, cpu_time};
