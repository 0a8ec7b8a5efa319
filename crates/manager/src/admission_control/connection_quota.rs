//! A counting semaphore with an additional limit per IP address.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};

/// A pool of permits with a total and a per-address limit.
#[derive(Clone)]
pub(super) struct ConnectionQuota {
    max: usize,
    max_per_address: usize,
    counts: Arc<Mutex<PermitsInUse>>,
}

#[derive(Default)]
struct PermitsInUse {
    all: usize,
    by_address: BTreeMap<IpAddr, usize>,
}

/// A permit that is released when dropped.
pub(super) struct QuotaPermit {
    counts: Arc<Mutex<PermitsInUse>>,
    address: IpAddr,
}

impl ConnectionQuota {
    pub(super) fn new(max: usize, max_per_address: usize) -> Self {
        Self { max, max_per_address, counts: Arc::default() }
    }

    /// Takes a permit, or returns `None` if a limit is reached.
    pub(super) fn try_acquire(&self, address: IpAddr) -> Option<QuotaPermit> {
        let mut counts = self.counts.lock().unwrap_or_else(PoisonError::into_inner);
        let of_address = counts.by_address.get(&address).copied().unwrap_or(0);
        if counts.all >= self.max || of_address >= self.max_per_address {
            return None;
        }
        counts.all += 1;
        counts.by_address.insert(address, of_address + 1);
        Some(QuotaPermit { counts: self.counts.clone(), address })
    }
}

impl Drop for QuotaPermit {
    fn drop(&mut self) {
        let mut counts = self.counts.lock().unwrap_or_else(PoisonError::into_inner);
        counts.all -= 1;
        if let Some(count) = counts.by_address.get_mut(&self.address) {
            *count -= 1;
            if *count == 0 {
                counts.by_address.remove(&self.address);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(last: u8) -> IpAddr {
        [10, 0, 0, last].into()
    }

    #[test]
    fn no_address_gets_every_place() {
        let quota = ConnectionQuota::new(8, 5);
        let mut of_one: Vec<_> = (0..5).map(|_| quota.try_acquire(address(1)).unwrap()).collect();
        assert!(quota.try_acquire(address(1)).is_none());
        let of_another = quota.try_acquire(address(2));
        assert!(of_another.is_some());
        of_one.pop();
        assert!(quota.try_acquire(address(1)).is_some());
    }

    #[test]
    fn all_together_have_a_limit_and_leave_no_trace() {
        let quota = ConnectionQuota::new(8, 5);
        let many: Vec<_> = (0..8).map(|n| quota.try_acquire(address(n)).unwrap()).collect();
        assert!(quota.try_acquire(address(250)).is_none());
        drop(many);
        let counts = quota.counts.lock().unwrap();
        assert!(counts.all == 0 && counts.by_address.is_empty());
    }
}
