//! Backups in the repository format of restic.
