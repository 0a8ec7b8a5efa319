//! Disaster recovery: the backup file, from which [`crate::Manager::restore_from_backup`] starts a manager.

pub(crate) mod backup_file;
