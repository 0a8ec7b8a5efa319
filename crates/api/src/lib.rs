//! The Docker Engine HTTP API: routes, JSON types, stream framing and error bodies. This is the only crate that knows
//! the external protocol, and it contains no business logic.
//!
//! [`serve_api`] owns the listeners and one task per connection, all of which stop with it. A request passes through
//! `version` (path prefix and headers), `access` (identities and the audit log), `router` (route table), `route::*`
//! (thin handlers) and `json::*` (pure conversions). `node_forwarding` forwards requests for task containers on other
//! nodes.

mod access;
mod access_authority;
pub mod backend;
mod caller_limits;
mod case_insensitive_json;
mod detach_keys;
mod drain_request_body;
mod error;
mod extractors;
mod filters;
#[cfg(fuzzing)]
pub mod fuzzing;
mod http_settings;
mod json;
mod leader_api;
mod log_details;
mod log_merge;
mod log_query;
mod node_forwarding;
mod read_freshness;
mod request_log;
mod request_rewriting;
mod restricted_node_api;
mod route;
mod router;
mod server;
mod streaming_responses;
mod swarm_events;
mod swarm_network_attachment;
mod upload_reader;
mod usage_recording;
mod version;

pub use backend::ApiBackend;
pub use json::service_from_model::count_running_and_desired;
pub use restricted_node_api::RestrictedNodeApi;
pub use route::volume_mirrors::MirrorHost;
pub use server::{ApiListener, build_router, serve_api};
pub use swarm_events::publish_swarm_events;
pub use usage_recording::record_usage;
pub use version::{API_VERSION, API_VERSION_MIN, SERVER_VERSION};
