//! Kernel access: netlink sockets, network namespaces and sysctls.
//!
//! This code makes no decisions. It is synchronous and runs on netd's single worker thread, except for the jobs it
//! hands to [`deferred_cleanup`] and what the threads for probes and for the link call.

pub mod apply_ops;
pub mod conntrack;
pub mod deferred_cleanup;
pub mod fdb_and_neighbours;
mod generic_netlink;
pub mod host_firewall;
pub mod ip_address;
pub mod ipvs;
pub mod link_counters;
pub mod link_dump;
pub mod link_requests;
pub mod listening_sockets;
pub mod namespace_handle;
pub mod netlink;
pub mod netlink_watcher;
pub mod netns;
pub mod nft;
pub mod packet_socket;
pub mod policy_routing;
pub mod read_state;
pub mod route;
pub mod rtnetlink_codec;
pub mod socket_namespace;
pub mod sysctl;
pub mod thread_priority;
pub mod traffic_gate;
pub mod tun;
pub mod uplink;
pub mod wireguard;
pub mod xfrm;
pub mod xtables;
