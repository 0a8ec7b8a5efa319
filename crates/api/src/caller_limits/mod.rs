//! The limits that handlers apply themselves if their caller is a limited identity.

pub(crate) mod builds;
pub(crate) mod cleanup;
pub(crate) mod event_filter;
