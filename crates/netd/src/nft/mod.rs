//! nftables as plain data: expressions, tables, and the diff between two tables.

pub mod bridge_expressions;
pub mod expression;
pub mod routing_expressions;
pub mod rule_comparison;
pub mod set_userdata;
pub mod stateless_nat;
pub mod table;
