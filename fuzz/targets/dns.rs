//! Fuzzes DNS queries from containers and responses from upstream servers.

#![no_main]

use libfuzzer_sys::fuzz_target;
use skep_netd::desired_state::DesiredState;
use skep_netd::dns::message::{Transport, answer, is_nxdomain, server_failure};
use std::path::Path;
use std::sync::LazyLock;

#[path = "../../crates/netd/src/dns/test_fixture.rs"]
mod testing;

static WORLD: LazyLock<DesiredState> = LazyLock::new(|| {
    let (local, cluster) = testing::world();
    DesiredState { local, cluster, managers_are_silent: true, ..DesiredState::default() }
});

fuzz_target!(|query: &[u8]| {
    for transport in [Transport::Udp, Transport::Tcp] {
        for namespace in ["/one", "/four", "/task"] {
            let _ = answer(&WORLD, Path::new(namespace), query, transport);
        }
    }
    let _ = (server_failure(query), is_nxdomain(query));
});
