//! Tests of netd against the real kernel, in network namespaces. Requires root. They form one binary, because linking
//! is slow. Only `encrypted.rs` is separate: it needs a harness that can skip a test at run time.
#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "tests")]

#[path = "../common/mod.rs"]
mod common;

mod bridge;
mod dns;
mod filters;
mod host_network;
mod hosts;
mod repair;
mod swarm;

#[test]
#[ignore = "is netd itself, started by the laboratory"]
fn netd_process() {
    common::netd_process();
}
