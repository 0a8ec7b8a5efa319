//! The `local` driver with a mounted file system, such as `-o type=nfs -o o=addr=HOST,rw -o device=:/path`,
//! `type=tmpfs` or a disk. Calls mount(2) directly, without a helper program.

use super::password_options::DriverOptions;
use nix::mount::MsFlags;
use skep_model::{Error, Result};
use std::path::Path;

/// The arguments of mount(2).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FilesystemMount {
    pub(crate) device: String,
    pub(crate) kind: String,
    pub(crate) flags: MsFlags,
    /// Options specific to the file system.
    pub(crate) data: Vec<String>,
}

/// The mount options that can appear in the `local` driver's `o` option (as in `volume create --opt o=ro`) and that map
/// to mount(2) flags. Each entry is (option, flag, `true` to set the flag or `false` to clear it).
const FLAGS: [(&str, MsFlags, bool); 22] = [
    ("defaults", MsFlags::empty(), true),
    ("ro", MsFlags::MS_RDONLY, true),
    ("rw", MsFlags::MS_RDONLY, false),
    ("nosuid", MsFlags::MS_NOSUID, true),
    ("suid", MsFlags::MS_NOSUID, false),
    ("nodev", MsFlags::MS_NODEV, true),
    ("dev", MsFlags::MS_NODEV, false),
    ("noexec", MsFlags::MS_NOEXEC, true),
    ("exec", MsFlags::MS_NOEXEC, false),
    ("sync", MsFlags::MS_SYNCHRONOUS, true),
    ("async", MsFlags::MS_SYNCHRONOUS, false),
    ("dirsync", MsFlags::MS_DIRSYNC, true),
    ("mand", MsFlags::MS_MANDLOCK, true),
    ("nomand", MsFlags::MS_MANDLOCK, false),
    ("noatime", MsFlags::MS_NOATIME, true),
    ("atime", MsFlags::MS_NOATIME, false),
    ("nodiratime", MsFlags::MS_NODIRATIME, true),
    ("diratime", MsFlags::MS_NODIRATIME, false),
    ("relatime", MsFlags::MS_RELATIME, true),
    ("norelatime", MsFlags::MS_RELATIME, false),
    ("strictatime", MsFlags::MS_STRICTATIME, true),
    ("nostrictatime", MsFlags::MS_STRICTATIME, false),
];
/// Network file system types, whose `addr` option must be an IP address.
const NETWORK_FILESYSTEMS: [&str; 4] = ["nfs", "nfs4", "cifs", "smb3"];

/// Whether the options describe a bind of a host directory, which needs no mount of its own.
pub(crate) fn is_host_directory_bind(options: &DriverOptions) -> bool {
    options.get("o").is_some_and(|o| o.split(',').any(|word| matches!(word, "bind" | "rbind")))
}

/// Whether the options ask for a read-only bind. Since the volume has no mount of its own, each container's must be so.
pub(crate) fn is_read_only_bind(options: &DriverOptions) -> bool {
    let access = options.get("o").and_then(|words| words.split(',').rfind(|word| matches!(*word, "ro" | "rw")));
    is_host_directory_bind(options) && access == Some("ro")
}

/// Parses the `local` driver's options. Returns `None` if nothing needs mounting.
///
/// # Errors
/// An option is unknown or missing.
pub(crate) fn parse_options(options: &DriverOptions) -> Result<Option<FilesystemMount>> {
    if let Some(key) = options.keys().find(|key| !matches!(key.as_str(), "type" | "o" | "device")) {
        let hint = if key == "size" { ": sizes of directories cannot be limited; use type=tmpfs" } else { "" };
        return Err(Error::invalid(format!("create: invalid option: \"{key}\"{hint}")));
    }
    let missing = |key: &str| Error::invalid(format!("create: missing required option: \"{key}\""));
    // Web forms also send fields that were left empty.
    if options.values().all(String::is_empty) {
        return Ok(None);
    }
    let device = options.get("device").filter(|text| !text.is_empty()).ok_or_else(|| missing("device"))?;
    if is_host_directory_bind(options) {
        let is_path = device.starts_with('/');
        let bad = || Error::invalid(format!("create: the device of a bind mount must be an absolute path: {device}"));
        return is_path.then_some(None).ok_or_else(bad);
    }
    let kind = options.get("type").filter(|text| !text.is_empty()).ok_or_else(|| missing("type"))?;
    let mut system =
        FilesystemMount { device: device.clone(), kind: kind.clone(), flags: MsFlags::empty(), data: Vec::new() };
    let words = options.get("o").map(String::as_str).unwrap_or_default().split(',');
    for word in words.filter(|word| !word.is_empty()) {
        match FLAGS.iter().find(|(name, ..)| *name == word) {
            Some((_, flag, sets)) => system.flags.set(*flag, *sets),
            None => system.data.push(word.to_owned()),
        }
    }
    Ok(Some(system))
}

impl FilesystemMount {
    /// Resolves the server's hostname to an address, because the kernel cannot.
    ///
    /// # Errors
    /// The name does not resolve.
    pub(crate) async fn resolve_server_hostname(mut self) -> Result<Self> {
        if !NETWORK_FILESYSTEMS.contains(&self.kind.as_str()) {
            return Ok(self);
        }
        let given = self.data.iter().position(|word| word.starts_with("addr="));
        let host = match given {
            Some(index) => self.data.remove(index)["addr=".len()..].to_owned(),
            None => self.server_host_from_device(),
        };
        if host.is_empty() {
            return Err(Error::invalid(format!("{} needs the option o=addr=HOST", self.kind)));
        }
        let found = tokio::net::lookup_host((host.trim_matches(['[', ']']), 0)).await;
        let address = found.ok().and_then(|mut all| all.next());
        let address = address
            .ok_or_else(|| Error::invalid(format!("error resolving passed in network volume address: {host}")))?;
        self.data.insert(0, format!("addr={}", address.ip()));
        Ok(self)
    }

    /// Returns the host of a device written as `host:/path` or `//host/share`.
    fn server_host_from_device(&self) -> String {
        let host = match self.device.strip_prefix("//") {
            Some(rest) => rest.split('/').next(),
            None => self.device.rsplit_once(":/").map(|(host, _)| host),
        };
        host.unwrap_or_default().to_owned()
    }

    /// Mounts the file system at `at`. Blocks for as long as a remote server takes.
    ///
    /// # Errors
    /// The mount fails. The message omits the options, which may hold a password.
    pub(crate) fn mount(&self, at: &Path) -> Result<()> {
        let data = self.data.join(",");
        let data = (!data.is_empty()).then_some(data.as_str());
        let mounted = nix::mount::mount(Some(self.device.as_str()), at, Some(self.kind.as_str()), self.flags, data);
        mounted.map_err(|errno| {
            let hint = match errno {
                nix::errno::Errno::ENODEV => format!(" (this kernel has no file system \"{}\")", self.kind),
                _ => String::new(),
            };
            Error::internal(format!("failed to mount local volume: mount {}: {}{hint}", self.device, errno.desc()))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(pairs: &[(&str, &str)]) -> DriverOptions {
        pairs.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect()
    }

    #[test]
    fn words_become_flags_or_go_to_the_file_system() {
        let given = options(&[("type", "tmpfs"), ("device", "tmpfs"), ("o", "size=1m,uid=1000,noexec,ro,rw")]);
        let system = parse_options(&given).unwrap().unwrap();
        assert_eq!(system.flags, MsFlags::MS_NOEXEC);
        assert_eq!(system.data, ["size=1m", "uid=1000"]);
    }

    #[test]
    fn directories_need_no_mount_and_incomplete_options_are_refused() {
        assert_eq!(parse_options(&options(&[])).unwrap(), None);
        assert_eq!(parse_options(&options(&[("type", ""), ("o", ""), ("device", "")])).unwrap(), None);
        assert_eq!(parse_options(&options(&[("type", "none"), ("o", "bind"), ("device", "/srv")])).unwrap(), None);
        for (pairs, text) in [
            (&[("type", "nfs")][..], "missing required option: \"device\""),
            (&[("device", "/dev/sda1")], "missing required option: \"type\""),
            (&[("o", "bind"), ("device", "srv")], "absolute path"),
            (&[("size", "10g")], "invalid option: \"size\""),
        ] {
            let error = parse_options(&options(pairs)).unwrap_err();
            assert!(error.message.contains(text), "{}", error.message);
        }
    }

    #[tokio::test]
    async fn network_file_systems_get_an_address() {
        let system = |device: &str, o: &str| {
            parse_options(&options(&[("type", "nfs"), ("device", device), ("o", o)])).unwrap().unwrap()
        };
        let resolved = system(":/x", "vers=4,addr=localhost").resolve_server_hostname().await.unwrap();
        assert!(matches!(resolved.data[0].as_str(), "addr=127.0.0.1" | "addr=::1"), "{:?}", resolved.data);
        let resolved = system("127.0.0.1:/x", "").resolve_server_hostname().await.unwrap();
        assert_eq!(resolved.data, ["addr=127.0.0.1"]);
        assert!(system(":/x", "").resolve_server_hostname().await.is_err());
    }
}
