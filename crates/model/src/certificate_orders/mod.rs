//! The stored state of certificate orders, and the rules for when the next one may be placed.

pub mod pacing;
pub mod schedule;
