//! Questions about service specs, and edits of them. Does no I/O.

pub mod comparison;
pub mod data_protection;
pub mod files;
pub mod images;
pub mod merged_files;
pub mod overlap;
pub mod path_names;
pub mod renames;
pub mod stopping;
