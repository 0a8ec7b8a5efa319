//! nftables as plain data: expressions, tables, and the diff between two tables.

pub mod bridge_expressions;
pub mod compare;
pub mod expression;
pub mod routing;
pub mod set_userdata;
pub mod stateless_nat;
pub mod table;
