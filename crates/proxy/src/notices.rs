//! Logs what the proxy does against clients that take too much, and remembers it for `service why`.

use skep_model::https_routing::ProxyNotice;
use skep_os::lock_ignoring_poison as lock;
use skep_recurring::KeyedLogLimiter;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// How long something is reported after it last happened.
pub(crate) const REPORTED_AGE_MAX: Duration = Duration::from_secs(15 * 60);

/// A service, or none for all, and an action.
type Key = (Option<String>, &'static str);

#[derive(Default)]
pub(crate) struct Notices {
    latest: Mutex<BTreeMap<Key, ProxyNotice>>,
    log: KeyedLogLimiter<Key>,
}

impl Notices {
    /// Records that the proxy has taken `action` another `count` times.
    pub(crate) fn record(&self, service: Option<&str>, action: &'static str, cause: String, count: u64) {
        let key = (service.map(str::to_owned), action);
        if let Some(unlogged) = self.log.record_failure(&key, action, Instant::now()) {
            tracing::warn!(service, count, unlogged, "the proxy {action}: {cause}");
        }
        let mut latest = lock(&self.latest);
        latest.retain(|_, notice| is_recent(notice));
        let count = count + latest.get(&key).map_or(0, |before| before.count);
        let service = key.0.clone();
        latest.insert(key, ProxyNotice { service, action: action.into(), cause, last_at: skep_os::now(), count });
    }

    pub(crate) fn recent(&self) -> Vec<ProxyNotice> {
        lock(&self.latest).values().filter(|notice| is_recent(notice)).cloned().collect()
    }
}

fn is_recent(notice: &ProxyNotice) -> bool {
    skep_os::now().duration_since(notice.last_at) < REPORTED_AGE_MAX
}
