//! The HTTPS routes that the nodes' proxies get, and the objects that those routes need.

pub(crate) mod references;
pub mod table;
