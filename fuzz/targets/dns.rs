//! Fuzzes DNS queries from containers and responses from upstream servers.

#![no_main]

use libfuzzer_sys::fuzz_target;
use skep_netd::desired_state::DesiredState;
use skep_netd::dns::message::{DnsTransport, build_servfail_response, handle_query, is_nxdomain};
use std::path::Path;
use std::sync::LazyLock;

#[path = "../../crates/netd/src/dns/test_fixture.rs"]
mod testing;

static WORLD: LazyLock<DesiredState> = LazyLock::new(|| {
    let (local, cluster) = testing::sample_network_state();
    DesiredState { local, cluster, managers_are_silent: true, ..DesiredState::default() }
});

fuzz_target!(|query: &[u8]| {
    for transport in [DnsTransport::Udp, DnsTransport::Tcp] {
        for namespace in ["/one", "/four", "/task"] {
            let _ = handle_query(&WORLD, Path::new(namespace), query, transport);
        }
    }
    let _ = (build_servfail_response(query), is_nxdomain(query));
});
