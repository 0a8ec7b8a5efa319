//! Decides whether a task fits a node, and says what the node lacks if it does not.

mod node_load;
mod scheduler_filters;
mod stack_room;
mod unmet_requirements;

pub(crate) use crate::node_status::node_display_name;
pub(crate) use node_load::{HeldRoom, NodeLoad, NodeLoads, TaskReservation};
pub(crate) use scheduler_filters::{SchedulerFilters, format_failed_filter, no_suitable_node_message};
pub(crate) use stack_room::find_services_without_room;
pub(crate) use unmet_requirements::{explain_unschedulable, find_replacement, format_node_names};
