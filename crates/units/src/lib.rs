//! Durations and sizes in Docker's notation, which is Go's. Existing libraries differ from it in units, rounding and
//! spacing, and scripts compare the exact text.

pub mod duration;
pub mod size;
