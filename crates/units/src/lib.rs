//! Parses and formats durations and sizes in Docker's notation, which is Go's. Existing libraries are not used because
//! they differ in units, rounding and spacing, and scripts compare the exact text.

pub mod duration;
pub mod size;
pub mod text;
