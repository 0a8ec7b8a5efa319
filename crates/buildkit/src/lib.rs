//! The BuildKit part of the Docker API: sessions, in which the client serves its files, secrets and SSH agents, and the
//! gRPC calls that request a build. This crate implements only the wire protocol; the engine's own builder runs the
//! Dockerfile.
//!
//! Two connections are upgraded to HTTP/2: `/session`, where the client is the server ([`session`]), and `/grpc`, where
//! the daemon is ([`control_service`], [`gateway`]). Older clients request the build with `POST /build?version=2`
//! instead ([`solve`] serves both). [`context_download`] converts a client directory to a tar stream, and
//! [`status_encoder`] reports progress in BuildKit's format.

mod check_and_call_requests;
mod context_download;
mod context_uploads;
mod control_service;
mod error;
mod export;
mod frontend_attributes;
mod gateway;
mod gateway_builds;
mod image_definitions;
mod push;
mod server;
pub mod session;
mod session_client;
mod session_tunnel;
mod shared_server_state;
mod solve;
pub mod status_encoder;
mod status_log;

pub use check_and_call_requests::lint_dockerfile_to_json;
pub use context_uploads::UploadedContext;
pub use frontend_attributes::BuildKitRequest;
pub use shared_server_state::{BuildKitServer, CancellableBuildGuard};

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
