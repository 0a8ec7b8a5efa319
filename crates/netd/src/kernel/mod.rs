//! Kernel access: netlink sockets, network namespaces and sysctls.
//!
//! This code makes no decisions. It is synchronous and runs on netd's single worker thread, except for the jobs it
//! hands to [`background_jobs`].

pub mod address;
pub mod apply;
pub mod background_jobs;
pub mod conntrack;
pub mod counters;
pub mod events;
pub mod firewall;
pub mod ipvs;
pub mod link;
pub mod link_dump;
pub mod listeners;
pub mod namespace_handle;
pub mod neighbour;
pub mod netlink;
pub mod netns;
pub mod nft;
pub mod observe;
pub mod policy;
pub mod route;
pub mod rtnl;
pub mod sysctl;
pub mod xfrm;
pub mod xtables;
