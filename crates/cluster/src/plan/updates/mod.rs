//! Rolling updates and their rollbacks.

mod before_the_move;
pub(crate) mod progress;
mod request_hold;
pub(super) mod rolling_update;
pub(super) mod room;

#[cfg(test)]
mod room_tests;
#[cfg(test)]
mod tests;
