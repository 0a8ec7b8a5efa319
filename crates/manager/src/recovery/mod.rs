//! Disaster recovery: the backup file, and the changes that a restored state needs.
//! [`crate::Manager::restore_from_backup`] starts a manager from them.

pub(crate) mod backup_file;
mod restored_state;

pub(crate) use restored_state::replace_managers_with_this_node;
