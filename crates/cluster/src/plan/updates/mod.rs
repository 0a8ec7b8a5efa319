//! Rolling updates and their rollbacks.

pub(super) mod progress;
pub(super) mod rolling_update;

#[cfg(test)]
mod tests;
