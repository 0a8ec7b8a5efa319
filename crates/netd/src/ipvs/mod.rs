//! The IPVS table as plain values, and its netlink messages. Pure.

pub mod netlink_messages;
pub mod table;
