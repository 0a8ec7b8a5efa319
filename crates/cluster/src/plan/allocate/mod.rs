//! Allocates subnets, VXLAN identifiers, addresses and ports. If an allocation is not possible yet, the reason is
//! recorded for the waiting object.

mod addresses;
mod networks;
mod services;
mod tasks;

pub(crate) use addresses::{any_is_nearly_full, claim, first_host, next_free, note_last, overlapping};
pub(crate) use networks::{
    VNI_MIN, VNI_OPTION, free_subnet, free_subnet_ipv6, has_family, is_allocated, networks, wanted_vni,
};
pub(crate) use services::services;
pub(crate) use tasks::{nodes, tasks};

#[cfg(test)]
mod tests;
