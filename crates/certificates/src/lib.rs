//! HTTPS certificates: which hosts need one, when it may be ordered, and what is wrong with it. The leader's jobs
//! are in [`orders`]. [`address_records`] uses the same DNS providers to keep host names on the live nodes.

mod acme_settings;
pub mod address_records;
pub mod details;
mod dns;
pub mod dns_provider;
pub mod hosts;
pub mod orders;
pub mod records;
pub mod renewal_request;
mod renewal_time;
pub mod status;
pub mod validation;

pub use acme_settings::{AcmeSettings, ExternalAccount};

/// The label on account and certificate secrets that holds the URL of the ACME directory that they belong to.
pub const DIRECTORY_LABEL: &str = "skep.acme-directory";
/// The label on a certificate's secret that holds its expiry time.
pub const EXPIRY_LABEL: &str = "skep.expires";

/// Formats a time for a message, in whole seconds.
pub fn format_time(time: skep_model::Timestamp) -> String {
    time.to_chrono().format("%Y-%m-%dT%H:%M:%SZ").to_string()
}
