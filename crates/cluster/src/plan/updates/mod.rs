//! Rolling updates and their rollbacks.

pub(crate) mod progress;
mod request_hold;
pub(super) mod rolling_update;

#[cfg(test)]
mod tests;
