//! Exports and imports a context as a tar archive with `meta.json` and the keys under `tls`.

use super::{DockerContext, TlsFile};
use anyhow::{Context as _, Result, bail};
use std::io::{Read, Write};
use std::path::Path;
use tar::{EntryType, Header};

/// Maximum size of a file in the archive. This is ample, since a context holds only a little metadata and three TLS
/// files.
const FILE_BYTES_MAX: u64 = 10 << 20;

/// Writes a context as a tar archive.
///
/// # Errors
/// Writing fails.
pub(crate) fn write_context_tar(context: &DockerContext, to: impl Write) -> Result<()> {
    let mut archive = tar::Builder::new(to);
    let mut add = |path: &str, kind: EntryType, mode: u32, content: &[u8]| {
        let mut header = Header::new_ustar();
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_size(content.len() as u64);
        archive.append_data(&mut header, path, content)
    };
    add("meta.json", EntryType::Regular, 0o644, context.to_meta_json().as_bytes())?;
    add("tls", EntryType::Directory, 0o700, &[])?;
    if !context.tls.is_empty() {
        add("tls/docker", EntryType::Directory, 0o700, &[])?;
    }
    for file in &context.tls {
        add(&format!("tls/docker/{}", file.name), EntryType::Regular, 0o600, &file.content)?;
    }
    archive.into_inner()?.flush()?;
    Ok(())
}

/// Reads a context from a tar archive and names it `name`.
///
/// # Errors
/// The input is not a context archive, or contains unexpected files.
pub(crate) fn read_context_tar(name: &str, from: impl Read) -> Result<DockerContext> {
    let mut context = None;
    let mut tls = Vec::new();
    for entry in tar::Archive::new(from).entries()? {
        let entry = entry.context("not a tar archive of a context")?;
        let path = entry.path()?.into_owned();
        if entry.header().entry_type() == EntryType::Directory {
            continue;
        }
        let mut content = Vec::new();
        entry.take(FILE_BYTES_MAX).read_to_end(&mut content)?;
        let file = |known: &str| path == Path::new("tls/docker").join(known);
        match path.to_str() {
            Some("meta.json") => context = Some(DockerContext::parse(&content).context("meta.json")?),
            _ if ["ca.pem", "cert.pem", "key.pem"].into_iter().any(file) => {
                let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
                tls.push(TlsFile { name, content });
            }
            _ => bail!("{}: no context has such a file", path.display()),
        }
    }
    let context = context.context("invalid context: no metadata found")?;
    Ok(DockerContext { name: name.to_owned(), tls, ..context })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn what_is_packed_comes_out_under_its_new_name() {
        let context = DockerContext {
            name: "aa".into(),
            metadata: json!({}),
            endpoints: json!({"docker": {"Host": "tcp://10.0.0.1:2376"}}),
            tls: vec![TlsFile { name: "ca.pem".into(), content: b"ca".to_vec() }],
        };
        let mut file = Vec::new();
        write_context_tar(&context, &mut file).unwrap();
        assert_eq!(read_context_tar("bb", &file[..]).unwrap(), DockerContext { name: "bb".into(), ..context });
    }

    #[test]
    fn other_archives_are_refused() {
        let mut archive = tar::Builder::new(Vec::new());
        let mut header = Header::new_ustar();
        header.set_size(1);
        archive.append_data(&mut header, "etc/passwd", &b"x"[..]).unwrap();
        assert!(read_context_tar("bb", &archive.into_inner().unwrap()[..]).is_err());
        assert!(read_context_tar("bb", &b"PK\x03\x04"[..]).is_err() && read_context_tar("bb", &b""[..]).is_err());
    }
}
