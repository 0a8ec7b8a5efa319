//! A queue of items that each become due at some tick.

use super::path_state::Ticks;
use std::collections::{BTreeMap, BTreeSet};

/// A priority queue, earliest first, that holds each item at most once.
pub(super) struct DeadlineQueue<T> {
    by_time: BTreeSet<(Ticks, T)>,
    due_times: BTreeMap<T, Ticks>,
}

impl<T> Default for DeadlineQueue<T> {
    fn default() -> Self {
        Self { by_time: BTreeSet::new(), due_times: BTreeMap::new() }
    }
}

impl<T: Ord + Clone> DeadlineQueue<T> {
    /// Makes `item` due at `due`, unless it is already due earlier.
    pub(super) fn schedule(&mut self, item: T, due: Ticks) {
        if self.due_times.get(&item).is_some_and(|earlier| *earlier <= due) {
            return;
        }
        if let Some(later) = self.due_times.insert(item.clone(), due) {
            self.by_time.remove(&(later, item.clone()));
        }
        self.by_time.insert((due, item));
    }

    pub(super) fn contains(&self, item: &T) -> bool {
        self.due_times.contains_key(item)
    }

    /// Removes and returns the item that has been due the longest.
    pub(super) fn pop_earliest_expired(&mut self, now: Ticks) -> Option<T> {
        self.by_time.first().filter(|(due, _)| *due <= now)?;
        let (_, item) = self.by_time.pop_first()?;
        self.due_times.remove(&item);
        Some(item)
    }
}
