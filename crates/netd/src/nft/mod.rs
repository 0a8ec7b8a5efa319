//! nftables as plain data: expressions, tables, and the diff between two tables.

pub mod compare;
pub mod expression;
pub mod frame;
pub mod listing;
pub mod routing;
pub mod stateless;
pub mod table;
