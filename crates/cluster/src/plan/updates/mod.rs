//! Rolling updates and their rollbacks.

pub(super) mod image_download;
pub(super) mod progress;
mod request_hold;
pub(super) mod rolling_update;

#[cfg(test)]
mod tests;
