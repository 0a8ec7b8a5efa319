//! Durations and sizes in Docker's notation, which is Go's. Libraries for either differ from it in units,
//! rounding and spaces, and scripts compare the text.

pub mod duration;
pub mod size;
