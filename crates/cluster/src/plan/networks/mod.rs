//! Predefined networks and the keys of encrypted overlays. `allocate` assigns subnets and addresses.

pub(super) mod key_rotation;
pub(super) mod link_numbers;
pub(super) mod predefined;
