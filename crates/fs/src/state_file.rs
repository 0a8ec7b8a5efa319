//! The engine's JSON state files, which are validated on read and replaced atomically.
//!
//! A file that cannot be parsed is never overwritten, because it may be the last trace of a user's data or come from a
//! newer version. It is logged and kept under another name instead.

use serde::de::{DeserializeOwned, Deserializer as _, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};
use skep_os::{AtomicFile, Durability};
use std::ffi::OsString;
use std::fs::{File, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The mode of state files. Only root can read them, because the environment variables and driver options in them can
/// hold passwords.
const MODE: u32 = 0o600;
/// The suffix added to the name of a damaged state file, so that it is kept when a new file replaces it.
const ASIDE: &str = "damaged";
/// Maximum number of damaged copies kept of one state file. Occasional corruption never reaches this limit, so hitting
/// it indicates another problem.
const ASIDE_MAX: u32 = 1000;

/// The error for a file that exists but cannot be read or parsed.
#[derive(Debug, thiserror::Error)]
#[error("{} cannot be read: {why}", path.display())]
pub struct UnreadableFileError {
    pub path: PathBuf,
    pub why: String,
    /// As much of the content as could be read.
    pub bytes: Vec<u8>,
}

impl UnreadableFileError {
    pub fn new(path: &Path, why: impl ToString, bytes: Vec<u8>) -> Self {
        Self { path: path.to_owned(), why: why.to_string(), bytes }
    }
}

/// Reads and parses a JSON file, or returns `None` if it does not exist. If other users can read the file, its
/// permissions are also tightened.
///
/// # Errors
/// The file cannot be read, is damaged, or holds a value that this version does not know.
pub fn read_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, UnreadableFileError> {
    let Some(bytes) = read_bytes(path)? else { return Ok(None) };
    match serde_json::from_slice(&bytes) {
        Ok(value) => Ok(Some(value)),
        Err(_) if bytes.is_empty() => Err(UnreadableFileError::new(path, "it is empty", bytes)),
        Err(error) => Err(UnreadableFileError::new(path, error, bytes)),
    }
}

/// Reads a state file like [`read_json`], without parsing it.
pub fn read_bytes(path: &Path) -> Result<Option<Vec<u8>>, UnreadableFileError> {
    let mut bytes = Vec::new();
    let mut read = || -> io::Result<()> {
        let mut file = File::open(path)?;
        let mode = file.metadata()?.permissions().mode();
        if mode & 0o077 != 0 && file.metadata()?.is_file() {
            file.set_permissions(Permissions::from_mode(MODE))?;
        }
        file.read_to_end(&mut bytes).map(drop)
    };
    match read() {
        Ok(()) => Ok(Some(bytes)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(UnreadableFileError::new(path, error, bytes)),
    }
}

/// Recovers the fields of a damaged JSON object, up to the first broken one.
pub fn recover_json_object_fields(bytes: &[u8]) -> Map<String, Value> {
    struct PartialObjectVisitor<'a>(&'a mut Map<String, Value>);
    impl<'de> Visitor<'de> for PartialObjectVisitor<'_> {
        type Value = ();

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("an object")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
            while let Some((name, value)) = map.next_entry()? {
                self.0.insert(name, value);
            }
            Ok(())
        }
    }
    let mut found = Map::new();
    // The file is known to be damaged, so ignore the error.
    let _ = serde_json::Deserializer::from_slice(bytes).deserialize_map(PartialObjectVisitor(&mut found));
    found
}

/// Recovers the parsable items of a damaged JSON array, up to the first broken one.
pub fn recover_json_array_items<T: DeserializeOwned>(bytes: &[u8]) -> Vec<T> {
    struct PartialArrayVisitor<'a>(&'a mut Vec<Value>);
    impl<'de> Visitor<'de> for PartialArrayVisitor<'_> {
        type Value = ();

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("a list")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
            while let Some(value) = list.next_element()? {
                self.0.push(value);
            }
            Ok(())
        }
    }
    let mut found = Vec::new();
    // A syntax error is expected: the items before it have been collected.
    let _ = serde_json::Deserializer::from_slice(bytes).deserialize_seq(PartialArrayVisitor(&mut found));
    found.into_iter().filter_map(|item| serde_json::from_value(item).ok()).collect()
}

/// Removes the field `name` from `fields`, a JSON object from [`recover_json_object_fields`], and deserializes it.
/// Returns the default value if the field is missing or invalid.
pub fn take_field_or_default<T: DeserializeOwned + Default>(fields: &mut Map<String, Value>, name: &str) -> T {
    fields.remove(name).and_then(|value| serde_json::from_value(value).ok()).unwrap_or_default()
}

/// Renames a damaged file so that its replacement does not overwrite it, and returns the new path.
///
/// # Errors
/// The rename fails.
pub fn quarantine_damaged_file(path: &Path) -> io::Result<PathBuf> {
    for number in 1..ASIDE_MAX {
        let aside = path_for_keeping_damaged_file(path, number);
        match rustix::fs::renameat_with(
            rustix::fs::CWD,
            path,
            rustix::fs::CWD,
            &aside,
            rustix::fs::RenameFlags::NOREPLACE,
        ) {
            Err(rustix::io::Errno::EXIST) => {}
            Err(errno) => return Err(errno.into()),
            Ok(()) => return Ok(aside),
        }
    }
    Err(io::Error::other(format!("{ASIDE_MAX} damaged copies of this file have already been set aside")))
}

/// Returns the path of the damaged copy of this file that [`quarantine_damaged_file`] kept, if one still exists.
pub fn find_quarantined_copy(path: &Path) -> Option<PathBuf> {
    Some(path_for_keeping_damaged_file(path, 1)).filter(|aside| aside.exists())
}

fn path_for_keeping_damaged_file(path: &Path, number: u32) -> PathBuf {
    let mut name: OsString = path.as_os_str().to_owned();
    name.push(format!(".{ASIDE}"));
    if number > 1 {
        name.push(format!("-{number}"));
    }
    name.into()
}

/// Replaces a JSON file atomically. If the disk is full and the new text is no longer than the old, the file is
/// overwritten in place instead. This lets users still remove containers, images and other objects to free space.
pub fn write_json_atomically(path: &Path, bytes: &[u8], durability: Durability) -> io::Result<()> {
    match AtomicFile::new(path).durability(durability).write(bytes) {
        Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
            if overwrite_in_place(path, bytes)? {
                Ok(())
            } else {
                Err(error)
            }
        }
        other => other,
    }
}

/// Replaces a JSON file like [`write_json_atomically`], adding the path to any error.
pub fn write_state_file(path: &Path, bytes: &[u8], durability: Durability) -> skep_model::Result<()> {
    write_json_atomically(path, bytes, durability)
        .map_err(|error| skep_model::Error::from(error).context(path.display()))
}

/// Returns the names of the temporary files that an interrupted write of the file `name` may leave behind, in this
/// version of skep and in older ones.
pub fn temp_file_names(name: &str) -> [String; 2] {
    [format!(".{name}.tmp"), format!("{name}.tmp")]
}

/// Overwrites a file in place, padding with spaces. Returns `false` if the file is missing or too short.
fn overwrite_in_place(path: &Path, bytes: &[u8]) -> io::Result<bool> {
    let file = match OpenOptions::new().write(true).open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        other => other?,
    };
    let length = usize::try_from(file.metadata()?.len()).unwrap_or(0);
    if bytes.len() > length {
        return Ok(false);
    }
    let mut padded = bytes.to_vec();
    padded.resize(length, b' ');
    file.write_all_at(&padded, 0)?;
    file.sync_data()?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    type Words = BTreeMap<String, u32>;

    #[test]
    fn only_a_file_that_is_not_there_is_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.json");
        assert!(read_json::<Words>(&path).unwrap().is_none());
        for (content, why) in
            [("", "it is empty"), ("{\"a\":", "EOF while parsing"), ("{\"a\":\"new\"}", "invalid type")]
        {
            std::fs::write(&path, content).unwrap();
            let error = read_json::<Words>(&path).unwrap_err();
            assert!(error.why.contains(why) && error.bytes == content.as_bytes(), "{error}");
        }
        std::fs::remove_file(&path).unwrap();
        std::fs::create_dir(&path).unwrap();
        assert!(read_json::<Words>(&path).unwrap_err().why.contains("Is a directory"));
    }

    #[test]
    fn what_is_whole_of_a_damaged_file_is_found() {
        let text = br#"{"name":"db","list":[1,2],"cut":{"in":"ha"#;
        let mut found = recover_json_object_fields(text);
        assert_eq!(take_field_or_default::<String>(&mut found, "name"), "db");
        assert_eq!(take_field_or_default::<Vec<u8>>(&mut found, "list"), [1, 2]);
        assert_eq!((take_field_or_default::<u8>(&mut found, "cut"), found.len()), (0, 0));
        assert_eq!(recover_json_array_items::<u8>(br#"[1,"unknown",3,4"#), [1, 3, 4]);
        assert!(
            recover_json_object_fields(b"").is_empty()
                && recover_json_object_fields(b"\xff\x00").is_empty()
                && recover_json_array_items::<u8>(b"{}").is_empty()
        );
    }

    #[test]
    fn files_put_aside_never_replace_each_other() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.json");
        assert_eq!(find_quarantined_copy(&path), None);
        for (number, name) in ["a.json.damaged", "a.json.damaged-2"].iter().enumerate() {
            std::fs::write(&path, number.to_string()).unwrap();
            assert_eq!(quarantine_damaged_file(&path).unwrap(), directory.path().join(name));
            assert_eq!(std::fs::read_to_string(directory.path().join(name)).unwrap(), number.to_string());
        }
        assert!(!path.exists() && find_quarantined_copy(&path).is_some());
    }

    #[test]
    fn a_file_is_replaced_whole_and_for_root_alone() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.json");
        let temporary = directory.path().join(".a.json.tmp");
        std::fs::write(&path, "{}").unwrap();
        std::fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
        assert!(read_json::<Words>(&path).unwrap().is_some());
        let mode = || std::fs::metadata(&path).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(), 0o600, "a file of an older version is closed");
        write_json_atomically(&path, b"{\"a\":1}", Durability::Durable).unwrap();
        assert_eq!((std::fs::read(&path).unwrap(), mode()), (b"{\"a\":1}".to_vec(), 0o600));
        assert!(!temporary.exists());
    }

    #[test]
    fn a_shorter_text_needs_no_room() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.json");
        assert!(!overwrite_in_place(&path, b"{}").unwrap());
        std::fs::write(&path, "{\"a\":1,\"b\":2}").unwrap();
        assert!(overwrite_in_place(&path, b"{\"a\":1}").unwrap());
        assert_eq!(read_json::<Words>(&path).unwrap().unwrap(), [("a".to_owned(), 1)].into());
        assert!(!overwrite_in_place(&path, &[b' '; 14]).unwrap());
    }
}
