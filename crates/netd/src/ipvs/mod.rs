//! The IPVS table as plain values, and its netlink messages. Pure.

pub mod message;
pub mod table;
