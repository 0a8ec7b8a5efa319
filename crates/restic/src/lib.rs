//! Backups in the repository format of restic, through the library `rustic_core`.
//!
//! This crate adds what the library lacks. It takes restic's locks, and it fails a backup that cannot read a file,
//! where the library would leave the file out. Nothing is cached on disk. All calls block.

mod backup_list;
mod blobs;
mod cipher;
mod connection;
mod error;
mod file_modes;
mod large_files;
mod lock;
mod progress;
mod read_ahead;
mod repository;
mod retention;
mod source;
mod storage;
mod tar_export;
mod tree_reader;

pub use backup_list::{Backup, BackupList, BackupSelector, IDENTITY_SERIES_SUFFIX, select_whole_backup, swarm_tag};
pub use connection::{Canceller, Connection};
pub use error::RepositoryError;
pub use large_files::LargeFiles;
pub use progress::ExportProgress;
pub use read_ahead::READS_AT_ONCE_MAX;
pub use repository::{BackupReader, BackupWriter, NewBackup, Repository};
pub use retention::RetentionPolicy;
pub use source::BackupSource;
pub use storage::{DirectoryStorage, FILE_BYTES_MAX, Storage, StoredFile};
