//! Allocates subnets, VXLAN identifiers, addresses and ports. If an allocation is not possible yet, the reason is
//! recorded for the waiting object.

mod addresses;
mod networks;
mod services;
mod tasks;

pub(crate) use addresses::{
    any_is_nearly_full, claim, find_overlapping_subnet, first_host, next_free_address, record_last_address,
};
pub(crate) use networks::{
    VNI_MIN, VNI_OPTION, find_free_subnet, find_free_subnet_ipv6, has_family, is_allocated, networks,
    parse_requested_vni,
};
pub(crate) use services::services;
pub(crate) use tasks::{nodes, tasks};

#[cfg(test)]
mod tests;
