//! Decides whether a task fits a node, and says what the node lacks if it does not.

mod filter;
mod load;
mod unmet_requirements;

pub(crate) use filter::{Filters, no_suitable_node_message, text};
pub(crate) use load::{FAILURES_WINDOW, NodeLoad, NodeLoads};
pub(crate) use unmet_requirements::{explain_unschedulable, name, names};
