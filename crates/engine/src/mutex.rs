//! Locking that ignores poison.

use std::sync::{Mutex, MutexGuard};

/// Locks a mutex, ignoring poisoning. The guarded data is always consistent between statements.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
