use super::*;
use std::fs;

fn directory(files: &[(&str, &str)]) -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    for (file, text) in files {
        fs::write(directory.path().join(file), text).unwrap();
    }
    directory
}

fn of(directory: &Path, file: Option<&str>) -> (TarSource, String) {
    pack_directory(directory.canonicalize().unwrap(), file, &b"FROM input"[..]).unwrap()
}

#[test]
fn a_dockerfile_in_the_directory_travels_with_it() {
    let directory =
        directory(&[("Dockerfile", ""), ("b.file", ""), (".dockerignore", "*"), ("b.file.dockerignore", "x")]);
    let (pack, name) = of(directory.path(), None);
    assert_eq!((name.as_str(), pack.texts.len()), ("Dockerfile", 0));
    assert!(pack.ignore.excludes("y") && pack.always.contains(&name));
    let (pack, name) = of(directory.path(), Some("b.file"));
    assert_eq!(name, "b.file");
    assert!(pack.ignore.excludes("x") && !pack.ignore.excludes("y"), "its own rules win");
}

#[test]
fn a_dockerfile_from_elsewhere_is_added_and_hidden() {
    let context = directory(&[(".dockerignore", "secret")]);
    let other = directory(&[("D", "FROM other")]);
    let path = other.path().join("D");
    for (file, text) in [(path.to_str().unwrap(), "FROM other"), ("-", "FROM input")] {
        let (pack, name) = of(context.path(), Some(file));
        assert_eq!(pack.texts[0], (name.clone(), text.as_bytes().to_vec()), "{file}");
        let (rules_name, rules) = &pack.texts[1];
        assert_eq!(*rules_name, format!("{name}.dockerignore"));
        let rules = DockerignoreRules::parse(std::str::from_utf8(rules).unwrap()).unwrap();
        assert!(rules.excludes("secret") && rules.excludes(&name) && rules.excludes(rules_name), "{file}");
    }
    assert!(pack_directory(context.path().to_owned(), Some("nope"), std::io::empty()).is_err());
}

#[test]
fn archives_and_dockerfiles_are_distinguished() {
    let mut archive = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_ustar();
    archive.append_data(&mut header, "Dockerfile", std::io::empty()).unwrap();
    assert!(is_archive(&archive.into_inner().unwrap()[..BLOCK_BYTES]));
    assert!(is_archive(&[0x1f, 0x8b, 8, 0, 0]));
    for text in ["", "FROM busybox\n", &"RUN x\n".repeat(100)[..BLOCK_BYTES]] {
        assert!(!is_archive(text.as_bytes()), "{text}");
    }
}
