//! The gRPC server behind `/grpc`.

use crate::control_service::ControlService;
use crate::gateway::GatewayService;
use crate::proto::control::control_server::ControlServer;
use crate::proto::gateway::llb_bridge_server::LlbBridgeServer;
use crate::session::UpgradedConnection;
use crate::shared_server_state::BuildKitServer;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use hyper_util::service::TowerToHyperService;
use std::time::Duration;

/// The interval of pings on an idle gRPC connection.
const KEEP_ALIVE: Duration = Duration::from_secs(30);
/// Maximum number of concurrent calls on one connection.
const CALLS_MAX: u32 = 256;

impl BuildKitServer {
    /// Serves gRPC calls on a connection until it closes.
    pub async fn serve_grpc(&self, connection: impl UpgradedConnection) {
        let routes = tonic::service::Routes::new(ControlServer::new(ControlService(self.clone())))
            .add_service(LlbBridgeServer::new(GatewayService(self.clone())));
        let mut builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        builder.timer(TokioTimer::new()).keep_alive_interval(KEEP_ALIVE).max_concurrent_streams(CALLS_MAX);
        if let Err(error) = builder.serve_connection(connection, TowerToHyperService::new(routes)).await {
            tracing::debug!(%error, "a gRPC connection ended early");
        }
    }
}
