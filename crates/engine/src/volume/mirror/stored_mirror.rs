//! A mirror on the target's disk. Everything here blocks.
//!
//! | file | content |
//! |---|---|
//! | `state.json` | names the last complete round; replacing it commits the next one |
//! | `files/KEY` | the content of a regular file |
//! | `listing-ROUND` | the volumes' entries |
//! | `journal-ROUND` | the round's changes to files that existed before; removed once they are applied |
//!
//! A round changes no existing file before it is committed, and a journal can be applied repeatedly. After a crash at
//! any point, the mirror therefore shows exactly one round.

use super::protocol::{BUFFER_BYTES, DATA_BYTES_MAX, Record, VolumeHeader, malformed, read_data, read_stored_record};
use crate::volume::snapshot::create_private_dir;
use crate::volume::snapshot::file_content::punch_hole;
use crate::volume::snapshot::listing::{Kind, Listing};
use serde::{Deserialize, Serialize};
use skep_image::dir_walk;
use skep_model::Timestamp;
use skep_model::volume_mirror::{MirrorContent, MirrorStatus};
use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, BufReader};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const STATE_FILE: &str = "state.json";
const FILES_DIR: &str = "files";
/// With more files than this, syncing the whole file system is faster than syncing each.
const SINGLE_SYNCS_MAX: usize = 64;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct State {
    /// The last complete round, or 0.
    pub(super) round: u64,
    /// The round that sent the present listing, or 0.
    pub(super) listing: u64,
    pub(super) taken_at: Timestamp,
    pub(super) is_consistent: bool,
    /// Once this is set, volumes may share the files, so they must never be written again.
    pub(super) promotion: String,
    /// Whether the promotion has created all volumes.
    pub(super) is_promoted: bool,
}

pub(crate) struct StoredMirror {
    directory: PathBuf,
    pub(super) state: State,
}

impl StoredMirror {
    /// Reads a mirror's state. A mirror that does not exist has no round.
    pub(crate) fn open(directory: &Path) -> io::Result<Self> {
        let state = match fs::read(directory.join(STATE_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => State::default(),
            bytes => serde_json::from_slice(&bytes?).map_err(|error| malformed(&error.to_string()))?,
        };
        Ok(Self { directory: directory.to_owned(), state })
    }

    /// Removes a mirror. Its state goes first, so that an interruption leaves no round with missing files.
    pub(crate) fn remove(directory: &Path) -> io::Result<()> {
        match fs::remove_file(directory.join(STATE_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => removed.and_then(|()| File::open(directory)?.sync_all())?,
        }
        dir_walk::remove_path_recursively(directory).map_err(io::Error::other)
    }

    pub(crate) fn status(&self) -> MirrorStatus {
        MirrorStatus { taken_at: self.state.taken_at, promotion: self.state.promotion.clone(), content: None }
    }

    pub(crate) fn content(&self) -> io::Result<MirrorContent> {
        let State { is_consistent: is_complete, is_promoted, .. } = self.state;
        let mut content = MirrorContent { is_complete, is_promoted, ..MirrorContent::default() };
        self.for_each_listing_record(|record| {
            if let Record::Volume(header) = record {
                content.volumes.insert(header.name, header.created);
            }
            Ok(())
        })?;
        Ok(content)
    }

    pub(crate) fn is_promoted(&self) -> bool {
        self.state.is_promoted
    }

    pub(super) fn create_directories(&self) -> io::Result<()> {
        if self.state.round != 0 {
            return Ok(());
        }
        create_private_dir(&self.directory)?;
        create_private_dir(&self.files_dir())?;
        self.directory.ancestors().take(3).try_for_each(|directory| File::open(directory)?.sync_all())
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    pub(super) fn files_dir(&self) -> PathBuf {
        self.directory.join(FILES_DIR)
    }

    pub(super) fn file_path(&self, key: u64) -> PathBuf {
        self.files_dir().join(key.to_string())
    }

    pub(super) fn listing_path(&self, round: u64) -> PathBuf {
        self.directory.join(format!("listing-{round}"))
    }

    pub(super) fn journal_path(&self, round: u64) -> PathBuf {
        self.directory.join(format!("journal-{round}"))
    }

    pub(super) fn save_state(&mut self, state: State) -> io::Result<()> {
        skep_os::AtomicFile::new(&self.directory.join(STATE_FILE)).write(&serde_json::to_vec(&state)?)?;
        self.state = state;
        Ok(())
    }

    /// Applies the journal of the last round, if that has not been done, and removes the files that the round does not
    /// need. Returns the keys of its regular files.
    pub(super) fn settle(&self) -> io::Result<HashSet<u64>> {
        self.apply_journal()?;
        let mut keys = HashSet::new();
        self.for_each_file(|_, _, key| {
            keys.insert(key);
            Ok(())
        })?;
        let mut found = 0;
        for entry in fs::read_dir(self.files_dir())? {
            let entry = entry?;
            match entry.file_name().to_str().and_then(|name| name.parse().ok()) {
                Some(key) if keys.contains(&key) => found += 1,
                _ => fs::remove_file(entry.path())?,
            }
        }
        let needed = [self.directory.join(STATE_FILE), self.files_dir(), self.listing_path(self.state.listing)];
        for entry in fs::read_dir(&self.directory)? {
            let path = entry?.path();
            if !needed.contains(&path) {
                fs::remove_file(path)?;
            }
        }
        if found == keys.len() { Ok(keys) } else { Err(malformed("files of the copy are missing")) }
    }

    fn apply_journal(&self) -> io::Result<()> {
        let path = self.journal_path(self.state.round);
        let mut journal = match File::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            journal => BufReader::with_capacity(BUFFER_BYTES, journal?),
        };
        let mut buffer = vec![0; DATA_BYTES_MAX];
        let mut written = FilesToSync::default();
        while let Some(record) = read_stored_record(&mut journal)? {
            match record {
                Record::ChangedFile(header) => {
                    let file = File::options().write(true).open(self.file_path(header.key))?;
                    file.set_len(header.shrunk_to)?;
                    file.set_len(header.size)?;
                    written.push(file);
                }
                Record::Data(span) => {
                    written.last()?.write_all_at(read_data(&mut journal, span, &mut buffer)?, span.offset)?
                }
                Record::Hole(span) => {
                    punch_hole(written.last()?, span.offset..span.offset.saturating_add(span.length))?
                }
                _ => return Err(malformed("the journal has an unexpected record")),
            }
        }
        written.sync()?;
        fs::remove_file(path)?;
        // The journal must not reappear after a power cut: its files may be removed, or in use by a service, by then.
        File::open(&self.directory)?.sync_all()
    }

    /// Calls `visit` with the volume, the path and the key of each regular file of the last round.
    pub(super) fn for_each_file(&self, mut visit: impl FnMut(&str, Vec<u8>, u64) -> io::Result<()>) -> io::Result<()> {
        let mut volume = String::new();
        self.for_each_listing_record(|record| match record {
            Record::Volume(header) => {
                volume = header.name;
                Ok(())
            }
            Record::Entry(entry) => match entry.kind {
                Kind::File(key) => visit(&volume, entry.path, key),
                _ => Ok(()),
            },
            _ => Err(malformed("the listing has an unexpected record")),
        })
    }

    fn for_each_listing_record(&self, mut visit: impl FnMut(Record) -> io::Result<()>) -> io::Result<()> {
        if self.state.listing == 0 {
            return Ok(());
        }
        let mut listing = match File::open(self.listing_path(self.state.listing)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(malformed("the listing is missing")),
            listing => BufReader::with_capacity(BUFFER_BYTES, listing?),
        };
        while let Some(record) = read_stored_record(&mut listing)? {
            visit(record)?;
        }
        Ok(())
    }

    /// Returns the volumes of the last round, which must be a consistent one.
    pub(crate) fn read_volumes(&self) -> io::Result<Vec<(VolumeHeader, Listing)>> {
        if !self.state.is_consistent {
            return Err(io::Error::other("this node has no complete copy"));
        }
        let mut volumes: Vec<(VolumeHeader, Listing)> = Vec::new();
        self.for_each_listing_record(|record| {
            match (record, volumes.last_mut()) {
                (Record::Volume(header), _) => volumes.push((header, Listing::default())),
                (Record::Entry(entry), Some((_, listing))) => listing.0.push(entry),
                _ => return Err(malformed("the listing has an unexpected record")),
            }
            Ok(())
        })?;
        Ok(volumes)
    }

    /// Ends the mirror's updates for good, so that volumes can be made from its files.
    pub(crate) fn begin_promotion(&mut self, id: &str) -> io::Result<()> {
        if self.state.promotion.is_empty() {
            self.settle()?;
            self.save_state(State { promotion: id.to_owned(), ..self.state.clone() })?;
        }
        Ok(())
    }

    /// Creates the directory `target` with the content of one volume. It shares its files with the mirror.
    pub(crate) fn build_volume(&self, listing: &Listing, target: &Path) -> io::Result<()> {
        target.parent().into_iter().try_for_each(create_private_dir)?;
        listing.build_tree(target, |key| Ok(self.file_path(key)))
    }

    pub(crate) fn finish_promotion(&mut self) -> io::Result<()> {
        self.save_state(State { is_promoted: true, ..self.state.clone() })?;
        // Each file then has as many links as in the original volume, which some databases check.
        dir_walk::remove_path_recursively(&self.files_dir()).map_err(io::Error::other)
    }
}

/// Files that were written, and must be made durable together.
#[derive(Default)]
pub(super) struct FilesToSync {
    files: Vec<File>,
    has_more: bool,
}

impl FilesToSync {
    pub(super) fn push(&mut self, file: File) {
        if self.files.len() == SINGLE_SYNCS_MAX {
            // The first file stays open, because `syncfs` reports the write errors since its argument was opened.
            self.files.truncate(1);
            self.has_more = true;
        }
        self.files.push(file);
    }

    pub(super) fn last(&self) -> io::Result<&File> {
        self.files.last().ok_or_else(|| malformed("content comes before its file"))
    }

    pub(super) fn sync(self) -> io::Result<()> {
        match self.files.first() {
            Some(first) if self.has_more => Ok(rustix::fs::syncfs(first)?),
            _ => self.files.iter().try_for_each(File::sync_all),
        }
    }
}
