//! What the jobs of all hosts' certificates share.

use crate::acme_settings::AcmeSettings;
use skep_manager::ControlApi;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use tokio::sync::{Mutex, Semaphore};

const ORDERS_AT_ONCE_MAX: usize = 8;
const LOOKUPS_AT_ONCE_MAX: usize = 32;

pub(crate) struct CertificateLocks {
    /// Held while the ACME account is looked up or created.
    pub(crate) account: Mutex<()>,
    /// Held while the state of orders is written, so that the writes do not conflict over the account's limits.
    pub(crate) records: Mutex<()>,
    /// The orders that are likely to succeed. The others have their own permits, because they often take long.
    pub(crate) orders: Semaphore,
    pub(crate) doubtful_orders: Semaphore,
    /// Checks of names, and requests for renewal information.
    pub(crate) lookups: Semaphore,
    domains: Mutex<BTreeMap<String, Weak<Mutex<()>>>>,
}

impl CertificateLocks {
    fn new() -> Self {
        Self {
            account: Mutex::default(),
            records: Mutex::default(),
            orders: Semaphore::new(ORDERS_AT_ONCE_MAX),
            doubtful_orders: Semaphore::new(ORDERS_AT_ONCE_MAX),
            lookups: Semaphore::new(LOOKUPS_AT_ONCE_MAX),
            domains: Mutex::default(),
        }
    }

    /// Returns the lock for the TXT record of `host`. A name and its wildcard share that record's name, and some
    /// providers keep only one value for it.
    pub(crate) async fn txt_record(&self, host: &str) -> Arc<Mutex<()>> {
        let mut domains = self.domains.lock().await;
        domains.retain(|_, lock| lock.strong_count() > 0);
        let known = domains.entry(host.trim_start_matches("*.").to_owned()).or_default();
        let lock = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&lock);
        lock
    }
}

pub struct OrderContext {
    pub(crate) control: ControlApi,
    pub(crate) acme: AcmeSettings,
    pub(crate) locks: CertificateLocks,
}

impl OrderContext {
    pub fn new(control: ControlApi, acme: AcmeSettings) -> Self {
        Self { control, acme, locks: CertificateLocks::new() }
    }
}
