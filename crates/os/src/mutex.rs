//! Locking that ignores poison.

use std::sync::{Mutex, MutexGuard};

/// Locks a mutex, ignoring poisoning. That is safe because the guarded data is consistent after every statement.
pub fn lock_ignoring_poison<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
