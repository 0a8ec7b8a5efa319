//! Allocates subnets, VXLAN identifiers, addresses and ports. If an allocation is not possible yet, the reason is
//! recorded for the waiting object.

mod addresses;
mod networks;
mod services;
mod tasks;

pub(crate) use addresses::{
    find_overlapping_subnet, first_host_address, is_any_network_nearly_full, next_free_address,
    record_last_allocated_address, validate_static_address,
};
pub(crate) use networks::{
    VNI_MIN, VNI_OPTION, allocate_networks, find_free_subnet, find_free_subnet_ipv6, has_subnet_of_family,
    is_network_allocated, parse_requested_vni,
};
pub(crate) use services::allocate_service_endpoints;
pub(crate) use tasks::{allocate_node_addresses, allocate_task_addresses};

#[cfg(test)]
mod tests;
