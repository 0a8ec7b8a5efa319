//! A volume's content as a tar compressed by zstd: for backups, and for moves in two passes.
//!
//! A pass of a move begins with a [`Preamble`] and the paths of the files that the receiver keeps from the pass
//! before; the tar has everything else. Content is unpacked beside the volume and takes its place in one rename.

use crate::image::pack::pack_volume;
use crate::image::unpack::unpack_volume;
use crate::image::{ImageError, ImageResult, compress, frames, tree};
use crate::mutex::lock;
use rustix::fs::{CWD, FileType, RenameFlags, Stat};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// Folder beside the volumes; no volume's name begins with a dot.
const INCOMING: &str = ".incoming";
const ZSTD_LEVEL: i32 = 1;
const BUFFER_BYTES: usize = 128 * 1024;
/// Bytes of a preamble or a path.
const FRAME_BYTES_MAX: u64 = 1 << 20;
/// Some file systems keep times in whole seconds.
const CLOCK_TICK_S: i64 = 1;

/// Inode and time of its last change: a file that has both still has the same content.
type Stamp = (u64, i64, u64);
type Stamps = BTreeMap<PathBuf, Stamp>;

/// The beginning of a pass.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Preamble {
    pub(crate) labels: BTreeMap<String, String>,
}

/// State of the copies that are under way.
pub(crate) struct Copies {
    incoming: PathBuf,
    /// Move and files of the first pass, by volume. Without them the second pass sends everything.
    sent: Mutex<BTreeMap<String, (String, Stamps)>>,
    /// Volumes whose content is being received.
    receiving: Mutex<BTreeSet<String>>,
}

fn failed(error: io::Error) -> ImageError {
    ImageError::Io { what: "copying the volume", source: error }
}

fn stamp(stat: &Stat) -> Stamp {
    (stat.st_ino, stat.st_ctime, stat.st_ctime_nsec)
}

/// Writes a volume's content, but for the files that `leaves_out` names.
pub(crate) fn write<W: Write>(
    data: &Path,
    leaves_out: impl FnMut(&Path, &Stat) -> bool + 'static,
    out: W,
) -> ImageResult<W> {
    let mut encoder = zstd::stream::write::Encoder::new(out, ZSTD_LEVEL).map_err(failed)?;
    encoder.include_checksum(true).map_err(failed)?;
    let buffered = pack_volume(data, leaves_out, BufWriter::with_capacity(BUFFER_BYTES, encoder))?;
    buffered.into_inner().map_err(|error| failed(error.into_error()))?.finish().map_err(failed)
}

impl Copies {
    pub(super) fn new(volumes: PathBuf) -> Self {
        Self { incoming: volumes.join(INCOMING), sent: Mutex::default(), receiving: Mutex::default() }
    }

    /// Writes a pass of the move `id`.
    pub(crate) fn send<W: Write>(
        &self,
        (volume, data): (&str, &Path),
        preamble: &Preamble,
        (id, is_last): (&str, bool),
        mut out: W,
    ) -> ImageResult<W> {
        let before = lock(&self.sent).remove(volume).filter(|(of, _)| is_last && of == id).unwrap_or_default().1;
        let root = tree::open_root(data)?;
        let mut kept = BTreeSet::new();
        if !before.is_empty() {
            tree::walk(
                root.as_fd(),
                |_, _| Ok::<_, ImageError>(true),
                |node| {
                    kept.extend((before.get(node.path) == Some(&stamp(&node.stat))).then(|| node.path.to_owned()));
                    Ok(())
                },
            )?;
        }
        frames::write(&mut out, &serde_json::to_vec(preamble).map_err(io::Error::other).map_err(failed)?)
            .map_err(failed)?;
        let paths = kept.iter().map(|path| path.as_os_str().as_bytes()).chain([&[][..]]);
        paths.into_iter().try_for_each(|path| frames::write(&mut out, path)).map_err(failed)?;
        if is_last {
            return write(data, move |path, _| kept.contains(path), out);
        }
        // A write through a mapping changes the inode only if its page was clean: after this sync, all are.
        let settled_s = skep_os::now().as_secs() - CLOCK_TICK_S;
        rustix::fs::syncfs(&root).map_err(|errno| failed(errno.into()))?;
        let stamps = Arc::new(Mutex::new(Stamps::new()));
        let noted = Arc::clone(&stamps);
        let note = move |path: &Path, stat: &Stat| {
            lock(&noted).extend((stat.st_ctime < settled_s).then(|| (path.to_owned(), stamp(stat))));
            false
        };
        let out = write(data, note, out)?;
        lock(&self.sent).insert(volume.to_owned(), (id.to_owned(), std::mem::take(&mut *lock(&stamps))));
        Ok(out)
    }

    /// Unpacks a pass beside the volume, on top of the files that are kept of the last one.
    pub(crate) fn receive(&self, volume: &str, stream: impl Read) -> ImageResult<Preamble> {
        let mut stream = BufReader::with_capacity(BUFFER_BYTES, stream);
        let preamble = serde_json::from_slice(&frames::read(&mut stream, FRAME_BYTES_MAX).map_err(failed)?);
        let mut kept = BTreeSet::new();
        loop {
            match frames::read(&mut stream, FRAME_BYTES_MAX).map_err(failed)? {
                end if end.is_empty() => break,
                path => kept.insert(PathBuf::from(OsStr::from_bytes(&path))),
            };
        }
        self.unpack(volume, &kept, stream)?;
        preamble.map_err(io::Error::other).map_err(failed)
    }

    /// Unpacks a tar, compressed or not, beside the volume. A failure leaves nothing there.
    pub(crate) fn unpack(&self, volume: &str, kept: &BTreeSet<PathBuf>, stream: impl Read) -> ImageResult<()> {
        let place = self.incoming.join(volume);
        let unpacked = || {
            if kept.is_empty() {
                tree::remove_path(&place)?;
            }
            // The files in it may be set-user-id.
            std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.incoming).map_err(failed)?;
            std::fs::create_dir_all(&place).map_err(failed)?;
            keep_only(&place, kept)?;
            let (compression, stream) = compress::detect(stream)?;
            match unpack_volume(compress::decoder(compression, stream)?, &place)?.entries {
                0 => Err(ImageError::Archive("it is empty".into())),
                _ => Ok(()),
            }
        };
        unpacked().inspect_err(|_| self.discard(volume))
    }

    /// Puts the unpacked content in the place of the volume's, durably, and removes the former.
    pub(crate) fn swap_in(&self, volume: &str, data: &Path) -> ImageResult<()> {
        let place = self.incoming.join(volume);
        let root = tree::open_root(&place)?;
        let swapped = rustix::fs::syncfs(&root)
            .and_then(|()| rustix::fs::renameat_with(CWD, &place, CWD, data, RenameFlags::EXCHANGE))
            .and_then(|()| rustix::fs::syncfs(&root));
        swapped.map_err(|errno| ImageError::file("replacing", data)(errno.into()))?;
        self.discard(volume);
        Ok(())
    }

    /// Removes what was unpacked for a volume; with an empty name, for all.
    pub(crate) fn discard(&self, volume: &str) {
        let place = if volume.is_empty() { self.incoming.clone() } else { self.incoming.join(volume) };
        if place.exists()
            && let Err(error) = tree::remove_path(&place)
        {
            tracing::warn!(%error, "a part of a volume's copy stays until the next start");
        }
    }

    /// Runs `work` unless other content for the volume is being received.
    pub(crate) fn alone<T>(&self, volume: &str, work: impl FnOnce() -> skep_model::Result<T>) -> skep_model::Result<T> {
        if !lock(&self.receiving).insert(volume.to_owned()) {
            return Err(skep_model::Error::unavailable(format!(
                "volume {volume} is being restored or moved here already"
            )));
        }
        let done = work();
        lock(&self.receiving).remove(volume);
        done
    }
}

/// Removes all below `place` but the files `kept` and the directories above them.
fn keep_only(place: &Path, kept: &BTreeSet<PathBuf>) -> ImageResult<()> {
    let root = tree::open_root(place)?;
    let is_needed = |path: &Path| kept.range(path.to_owned()..).next().is_some_and(|file| file.starts_with(path));
    let (mut found, mut others) = (0, Vec::new());
    tree::walk(
        root.as_fd(),
        |path, _| Ok::<_, ImageError>(is_needed(path)),
        |node| {
            match is_needed(node.path) {
                true => found += usize::from(node.file_type() == FileType::RegularFile && kept.contains(node.path)),
                false => others.push(node.path.to_owned()),
            }
            Ok(())
        },
    )?;
    if found != kept.len() {
        return Err(failed(io::Error::other("the first pass is not here any more")));
    }
    // The walk follows no link, so these paths have none.
    others.iter().try_for_each(|path| tree::remove_path(&place.join(path)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::process::Command;

    fn shell(folder: &Path, script: &str) -> String {
        let output = Command::new("sh").args(["-ec", script]).current_dir(folder).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn listing(folder: &Path) -> String {
        shell(folder, "find . -printf '%p %y %m %U %n %T@ %l\\n' | sort; find . -type f | sort | xargs sha256sum")
    }

    #[test]
    fn the_second_pass_sends_only_changes_and_the_copy_is_exact() {
        let folder = tempfile::tempdir().unwrap();
        let [from, to] = ["from", "to"].map(|name| folder.path().join(name));
        [&from, &to].into_iter().for_each(|path| fs::create_dir(path).unwrap());
        shell(
            &from,
            "mkdir -p a/b gone old; head -c 1000000 /dev/urandom >a/b/large; echo 1 >same-size; echo x >gone/x; echo r >old/r
             echo w >.wh.name; ln -s /etc link; echo h >one; ln one two; mkfifo pipe; chown 70:70 . a/b/large; chmod 700 .",
        );
        xattr::set(from.join("a"), "trusted.overlay.opaque", b"y").unwrap();
        // The stamps of files that changed within a tick of the clock are not believed.
        let changed_s = rustix::fs::stat(&from).unwrap().st_ctime;
        while skep_os::now().as_secs() - CLOCK_TICK_S <= changed_s + 1 {
            std::thread::sleep(std::time::Duration::from_millis(50));
        }
        let copies = Copies::new(folder.path().to_owned());
        let pass = |is_last| copies.send(("v", &from), &Preamble::default(), ("move", is_last), Vec::new()).unwrap();
        copies.receive("v", &pass(false)[..]).unwrap();
        shell(
            &from,
            "touch -r same-size time; echo 2 >same-size; touch -r time same-size; rm -r gone; mv old new; echo f >gone",
        );
        let second = pass(true);
        assert!(second.len() < 10_000, "{}", second.len());
        copies.receive("v", &second[..]).unwrap();
        copies.swap_in("v", &to).unwrap();
        assert_eq!(listing(&to), listing(&from));
        assert_eq!(xattr::get(to.join("a"), "trusted.overlay.opaque").unwrap().unwrap(), b"y");

        assert!(copies.receive("v", &second[..]).unwrap_err().to_string().contains("first pass"));
        let whole = pass(true);
        assert!(copies.receive("v", &whole[..whole.len() - 2]).is_err());
        assert_eq!(fs::read_dir(&copies.incoming).unwrap().count(), 0);
    }
}
