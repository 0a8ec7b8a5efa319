//! The Docker Engine HTTP API: routes, JSON types, stream framing, error bodies. The
//! only crate that knows the outside protocol; it decides nothing.
//!
//! [`serve`] owns the listeners and one task per connection, all of which end with it.
//! A request is a path through `version` (prefix and headers), `router` (table),
//! `route::*` (one thin handler each) and `json::*` (pure conversions); `reach` sends what
//! is about containers of other nodes' tasks there.

mod attachment;
pub mod backend;
mod backup_series;
mod connection;
mod detach;
mod error;
mod filters;
mod folded;
#[cfg(fuzzing)]
pub mod fuzzing;
mod json;
mod log_query;
mod pin;
mod reach;
mod request;
mod request_head;
mod route;
mod router;
mod server;
mod stale;
mod stream;
mod swarm_events;
mod task_service;
mod upload;
mod version;

pub use backend::Backend;
pub use backup_series::Series;
pub use json::service_out::replicas;
pub use pin::{Occasion, Pinned, pin_image, registry_auth};
pub use reach::ask_node;
pub use route::node_backups::{NodeBackup, StoredBackup};
pub use router::router;
pub use server::{Listener, serve};
pub use swarm_events::tell_swarm_events;
pub use task_service::TaskService;
pub use version::{API_VERSION, API_VERSION_MIN, SERVER_VERSION};
