//! The Docker Engine HTTP API: routes, JSON types, stream framing and error bodies. This is the only crate that knows
//! the external protocol, and it contains no business logic.
//!
//! [`serve`] owns the listeners and one task per connection, all of which stop with it. A request passes through
//! `version` (path prefix and headers), `router` (route table), `route::*` (thin handlers) and `json::*` (pure
//! conversions). `reach` forwards requests for task containers on other nodes.

mod attachment;
pub mod backend;
mod case_insensitive;
mod connection;
mod detach;
mod error;
mod filters;
#[cfg(fuzzing)]
pub mod fuzzing;
mod json;
mod log_query;
mod reach;
mod request;
mod request_head;
mod request_log;
mod route;
mod router;
mod server;
mod stale_warning;
mod stream;
mod swarm_events;
mod task_service;
mod upload;
mod version;

pub use backend::Backend;
pub use json::service_from_model::replicas;
pub use router::router;
pub use server::{Listener, serve};
pub use swarm_events::publish_swarm_events;
pub use task_service::TaskService;
pub use version::{API_VERSION, API_VERSION_MIN, SERVER_VERSION};
