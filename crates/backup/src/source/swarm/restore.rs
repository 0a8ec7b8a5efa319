//! Reads a backup from the swarm's repository, on a machine that has no swarm yet.

use super::local_repository::LocalRepository;
use super::{IMAGE_FILE_PREFIX, REPLICA, STATE_FILE, TAGS_FILE, VOLUME, image_file_name};
use crate::repository_access::SWARM_REPOSITORY_NAME;
use crate::repository_access::{RepositoryAccess, validate_location};
use crate::{FetchedSwarmBackup, SwarmBackupRequest};
use skep_engine::Engine;
use skep_model::id::NodeId;
use skep_model::secret::SecretSpec;
use skep_model::{Error, Result};
use skep_restic::{Backup, BackupReader, BackupSelector, Repository, RepositoryError};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;
use tokio::net::unix::pipe;
use tokio::runtime::Handle;

/// Loads the images of a backup into `engine`, and returns the swarm's state, which is still encrypted.
///
/// # Errors
/// The repository cannot be opened or read, no backup matches, or an image cannot be loaded.
pub async fn fetch_swarm_backup(engine: Engine, request: SwarmBackupRequest) -> Result<FetchedSwarmBackup> {
    let SwarmBackupRequest { location, password, bucket_keys, backup } = request;
    let selector: BackupSelector =
        backup.parse().map_err(|error: RepositoryError| Error::invalid(error.to_string()))?;
    validate_location(&location)?;
    let is_directory = location.starts_with('/');
    if !is_directory && bucket_keys.is_empty() {
        return Err(Error::invalid(format!("repository {location} needs its bucket's keys: give --bucket-keys-file")));
    }
    let keys =
        SecretSpec { name: "--bucket-keys-file".into(), data: bucket_keys.into_bytes(), ..SecretSpec::default() };
    let access = RepositoryAccess::without_swarm(location, password, (!is_directory).then_some(keys));
    let repository = LocalRepository::open(&access, NodeId::default(), Repository::open).await?;
    repository.run(&access, move |open| read_backup(&engine, open, &selector)).await
}

/// Reads the state from the selected backup, and loads its images into the engine.
fn read_backup(
    engine: &Engine,
    repository: &Repository,
    selector: &BackupSelector,
) -> Result<FetchedSwarmBackup, RepositoryError> {
    let list = repository.list()?;
    if list.damaged.is_empty() && list.backups.iter().all(|backup| backup.replica != REPLICA) {
        let reason = format!("it has no backup of a swarm: give the one whose name is {SWARM_REPOSITORY_NAME}");
        return Err(RepositoryError::Selection(reason));
    }
    let backup = list.select(selector, VOLUME, REPLICA)?;
    let reader = repository.begin_reading()?;
    let mut state = Vec::new();
    reader.export_file(backup, &Path::new(VOLUME).join(STATE_FILE), &mut state)?;
    let mut tags = Vec::new();
    reader.export_file(backup, &Path::new(VOLUME).join(TAGS_FILE), &mut tags)?;
    let tags: BTreeMap<String, String> = serde_json::from_slice(&tags).map_err(io::Error::other)?;
    let mut warnings = Vec::new();
    for file in reader.file_names(backup, VOLUME)?.iter().filter(|name| name.starts_with(IMAGE_FILE_PREFIX)) {
        let of_file = tags.iter().filter(|(_, id)| image_file_name(id) == *file);
        match load_image(engine, &reader, backup, file) {
            Ok(()) => of_file.for_each(|(name, id)| tag_image(engine, id, name)),
            // An image can be built again, but the state holds the passwords of all other backups.
            Err(RepositoryError::Damaged(reason)) => {
                let name = of_file.map(|(name, _)| name).next().unwrap_or(file);
                warnings.push(format!("image {name} is not restored ({reason}): build and deploy it again"));
            }
            Err(error) => return Err(error),
        }
    }
    Ok(FetchedSwarmBackup { backup: backup.clone(), state, warnings })
}

/// Services find their images without names, but a new service or a new deployment of a stack does not.
fn tag_image(engine: &Engine, id: &str, name: &str) {
    if let Err(error) = engine.image_tag(id, name) {
        tracing::warn!(%error, image = name, "a restored image has no name");
    }
}

fn load_image(
    engine: &Engine,
    reader: &BackupReader,
    backup: &Backup,
    name: &str,
) -> std::result::Result<(), RepositoryError> {
    let (sender, receiver) = pipe::pipe()?;
    let mut archive = File::from(sender.into_blocking_fd()?);
    let engine = engine.clone();
    let (progress, mut reports) = tokio::sync::mpsc::channel(1);
    // The engine takes a closed channel for a cancelled load.
    tokio::spawn(async move { while reports.recv().await.is_some() {} });
    let loading = tokio::spawn(async move { engine.images().load(receiver, progress).await });
    let exported = reader.export_file(backup, &Path::new(VOLUME).join(name), &mut archive);
    drop(archive);
    // The engine verifies the image by its digests, and need not read the padding at the end.
    let Err(error) = Handle::current().block_on(loading).map_err(io::Error::other)? else { return Ok(()) };
    if let Err(damage @ RepositoryError::Damaged(_)) = exported {
        return Err(damage);
    }
    let cause = exported.err().map(|cause| format!(" (reading it: {cause})")).unwrap_or_default();
    Err(RepositoryError::Failed(format!("cannot load {name}: {}{cause}", error.message)))
}
