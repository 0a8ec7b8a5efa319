//! The kernel's side: netlink sockets, network namespaces and sysctls. Everything
//! here is synchronous and belongs to netd's one worker thread, but for what it leaves to
//! [`later`]; nothing decides.

pub mod apply;
pub mod conntrack;
pub mod counters;
pub mod events;
pub mod firewall;
pub mod ipvs;
pub mod later;
pub mod listeners;
pub mod neighbour;
pub mod netlink;
pub mod netns;
pub mod nft;
pub mod observe;
pub mod place;
pub mod policy;
pub mod route;
pub mod sysctl;
pub mod xfrm;
pub mod xtables;
