//! The wire protocol: generated gRPC code, the codec that converts model values to and from bytes, and byte streams
//! tunnelled through gRPC calls.

pub mod codec;
pub mod grpc_tunnel;

/// gRPC metadata key with which a non-leader manager that rejects a request reports the leader's `host:port`.
pub const LEADER_METADATA: &str = "skep-leader";
/// Accompanies [`LEADER_METADATA`] for a caller that uses IPv6, if the leader advertises IPv4 and has both.
pub const LEADER_IPV6_METADATA: &str = "skep-leader-ipv6";

/// The dispatcher service, which agents call on managers.
pub mod dispatcher {
    #![allow(clippy::all, unreachable_pub)]
    tonic::include_proto!("skep.dispatcher.v1");
}

/// The CA service, for joining a swarm and issuing certificates.
pub mod ca {
    #![allow(clippy::all, unreachable_pub)]
    tonic::include_proto!("skep.ca.v1");
}

/// The Raft service between managers.
pub mod raft {
    #![allow(clippy::all, unreachable_pub)]
    tonic::include_proto!("skep.raft.v1");
}

/// The service that the daemon calls on netd.
pub mod netd {
    #![allow(clippy::all, unreachable_pub)]
    tonic::include_proto!("skep.netd.v1");
}
