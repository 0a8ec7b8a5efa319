//! Locking that ignores poison.

use std::sync::{Mutex, MutexGuard};

/// A poisoned lock guards plain data that is always whole between statements.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
