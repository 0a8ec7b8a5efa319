//! Decides whether a task fits a node, and says what the node lacks if it does not.

mod filter;
mod lacks;
mod load;

pub(crate) use filter::{Filters, explain, text};
pub(crate) use lacks::{lacks, name, names};
pub(crate) use load::{FAILURES_WINDOW, Loads, NodeLoad};
