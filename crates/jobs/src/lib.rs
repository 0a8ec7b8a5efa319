//! What the leader's background jobs share. The jobs are in the crates of their subjects, and the daemon runs them.

mod http_client;
mod outcomes;
mod records_of_0_4;

pub use http_client::build_http_client;
pub use outcomes::{TROUBLE_LENGTH_MAX, record_job_outcome};
pub use records_of_0_4::migrate_records_of_0_4;
pub use skep_http_client::{failure_reason, retry_after};

use skep_manager::ControlApi;
use skep_model::feature_level::FeatureLevel;
use skep_model::service::Service;
use std::sync::Arc;
use std::time::Duration;

/// Polling interval of a job that waits for a point in time or for a change in the store.
pub const TICK: Duration = Duration::from_secs(1);

/// Lists the services whose labels this version understands and has validated.
pub fn supported_services(control: &ControlApi) -> Vec<Arc<Service>> {
    let mut services = control.services();
    services.retain(|service| (FeatureLevel::INVENTORIES..=FeatureLevel::OWN).contains(&service.level));
    services
}
