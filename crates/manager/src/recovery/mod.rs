//! Disaster recovery: the backup file, and the changes that a restored state needs. [`crate::Manager::restore`] starts
//! a manager from them.

pub(crate) mod backup;
mod restored_state;

pub(crate) use restored_state::replace_managers;
