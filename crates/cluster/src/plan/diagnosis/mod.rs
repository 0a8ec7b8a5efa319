//! Explains the planners' decisions to users, in `service why` and in warnings. Nothing here changes the store.

pub(super) mod failure_causes;
pub(super) mod service;
mod standbys;
pub(super) mod volume_reuse;
mod volumes;

#[cfg(test)]
mod failure_causes_tests;
