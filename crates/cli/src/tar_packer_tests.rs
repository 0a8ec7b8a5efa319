use super::*;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use tokio::io::AsyncReadExt;

/// Returns the entry types and names in the packed archive.
fn packed(pack: TarSource) -> Vec<String> {
    let mut bytes = Vec::new();
    write_tar_archive(&pack, &mut bytes).unwrap();
    let mut archive = tar::Archive::new(&*bytes);
    let entries = archive.entries().unwrap().map(|entry| {
        let entry = entry.unwrap();
        let kind = char::from(entry.header().entry_type().as_byte());
        format!("{kind} {}", String::from_utf8_lossy(&entry.path_bytes()))
    });
    entries.collect()
}

fn directory(files: &[&str]) -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    for file in files {
        let path = directory.path().join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, file).unwrap();
    }
    directory
}

#[test]
fn all_kinds_of_files_travel_but_sockets() {
    let directory = directory(&["a", "d/b"]);
    let path = directory.path();
    let _socket = std::os::unix::net::UnixListener::bind(path.join("b.sock")).unwrap();
    fs::hard_link(path.join("a"), path.join("d/same")).unwrap();
    symlink("nowhere", path.join("link")).unwrap();
    nix::unistd::mkfifo(&path.join("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
    let found = packed(TarSource { source: path.to_owned(), name: Some("x".into()), ..TarSource::default() });
    assert_eq!(found, ["5 x/", "0 x/a", "5 x/d/", "0 x/d/b", "1 x/d/same", "2 x/link", "6 x/pipe"]);
    let found = packed(TarSource { source: path.join("d"), ..TarSource::default() });
    assert_eq!(found, ["0 b", "0 same"]);
}

#[test]
fn ignored_directories_are_not_opened() {
    let directory = directory(&["app/main", "data/secret", "logs/a.log", "logs/keep/b", "z"]);
    let path = directory.path();
    let ignore = DockerignoreRules::parse("data\nlogs\n!logs/keep").unwrap();
    // Root can read everything, so the permission error only occurs for other users.
    let data = path.join("data");
    fs::set_permissions(&data, fs::Permissions::from_mode(0o000)).unwrap();
    let pack =
        TarSource { source: path.to_owned(), ignore, always: vec!["data/secret".into()], ..TarSource::default() };
    if !nix::unistd::geteuid().is_root() {
        assert!(write_tar_archive(&pack, io::sink()).unwrap_err().to_string().contains("name it in .dockerignore"));
    }
    let found = packed(TarSource { always: Vec::new(), ..pack });
    fs::set_permissions(&data, fs::Permissions::from_mode(0o700)).unwrap();
    assert_eq!(found, ["5 app/", "0 app/main", "5 logs/", "5 logs/keep/", "0 logs/keep/b", "0 z"]);
}

#[tokio::test]
async fn an_archive_that_is_not_whole_ends_with_an_error() {
    let source = std::path::PathBuf::from("/nowhere/at/all");
    let (mut packed, packing) = TarSource { source, name: Some("x".into()), ..TarSource::default() }.start_packing();
    let error = packed.read_to_end(&mut Vec::new()).await.unwrap_err();
    assert!(error.to_string().starts_with("cannot read /nowhere/at/all: No such file"), "{error}");
    let last_printed = packing
        .replace_error_if_packing_failed::<()>(Err(anyhow!("the daemon closed the connection").into()))
        .unwrap_err();
    assert_eq!(last_printed.to_string(), error.to_string());
}

#[test]
fn a_file_has_the_length_that_was_announced() {
    // This file reports size zero but has content.
    let found =
        packed(TarSource { source: "/proc/self/status".into(), name: Some("x".into()), ..TarSource::default() });
    assert_eq!(found, ["0 x"]);
}
