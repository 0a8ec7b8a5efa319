//! The BuildKit part of the Docker API: sessions, in which the client serves its files, secrets and SSH agents, and the
//! gRPC calls that request a build. This crate implements only the wire protocol; the engine's own builder runs the
//! Dockerfile.
//!
//! Two connections are upgraded to HTTP/2: `/session`, where the client is the server ([`session`]), and `/grpc`, where
//! the daemon is ([`control`], [`gateway`]). Older clients request the build with `POST /build?version=2` instead
//! ([`solve`] serves both). [`files`] converts a client directory to a tar stream, and [`trace`] reports progress in
//! BuildKit's format.

mod attrs;
mod client;
mod control;
mod error;
mod files;
mod gateway;
mod gateway_builds;
mod output;
mod push;
mod server;
mod services;
pub mod session;
mod solve;
mod status;
mod subrequest;
pub mod trace;
mod tunnel;
mod uploads;

pub use attrs::Request;
pub use services::{BuildKit, RunningBuild};
pub use subrequest::lint;
pub use uploads::Upload;

/// Generated protobuf messages and gRPC services.
pub mod proto {
    /// The `Control` service: build requests and progress.
    pub mod control {
        #![allow(clippy::all, unreachable_pub)]
        tonic::include_proto!("moby.buildkit.v1");
    }
    /// The gateway service, for clients that drive a build themselves.
    pub mod gateway {
        #![allow(clippy::all, unreachable_pub)]
        tonic::include_proto!("moby.buildkit.v1.frontend");
    }
    /// Services for transferring a client's files and registry credentials.
    pub mod filesync {
        #![allow(clippy::all, unreachable_pub)]
        tonic::include_proto!("moby.filesync.v1");
    }
    /// The service for fetching build secrets from a client.
    pub mod secrets {
        #![allow(clippy::all, unreachable_pub)]
        tonic::include_proto!("moby.buildkit.secrets.v1");
    }
    /// The service for streaming a client's standard input.
    pub mod upload {
        #![allow(clippy::all, unreachable_pub)]
        tonic::include_proto!("moby.upload.v1");
    }
    /// The service for forwarding a client's SSH agents.
    pub mod ssh {
        #![allow(clippy::all, unreachable_pub)]
        tonic::include_proto!("moby.sshforward.v1");
    }
}
