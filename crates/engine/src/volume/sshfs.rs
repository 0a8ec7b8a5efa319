//! The built-in `sshfs` volume driver, which mounts a remote directory over SSH. It accepts the options of the
//! `vieux/sshfs` plugin and requires the `sshfs` binary. The password is passed on stdin, never on the command line.

use super::password_options::DriverOptions;
use crate::sys::process::kill_on_parent_death;
use skep_model::{Error, Result};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// The driver names that select the built-in sshfs driver.
pub(crate) const NAMES: [&str; 3] = ["sshfs", "vieux/sshfs", "vieux/sshfs:latest"];
const PROGRAM: &str = "sshfs";
const MOUNT_TIMEOUT: Duration = Duration::from_secs(30);
/// The limit on sshfs's error output.
const STDERR_BYTES_MAX: usize = 2000;
/// Default options, as (name, value), that the user can override. They reconnect after a lost connection and trust a
/// host key on first use.
const DEFAULTS: [(&str, &str); 5] = [
    ("reconnect", ""),
    ("ServerAliveInterval", "15"),
    ("ServerAliveCountMax", "3"),
    ("ConnectTimeout", "10"),
    ("StrictHostKeyChecking", "accept-new"),
];

/// Validates sshfs volume options.
///
/// # Errors
/// `sshcmd` is missing, or `sshfs` would misparse a value.
pub(crate) fn validate_options(options: &DriverOptions) -> Result<()> {
    let place = options.get("sshcmd").filter(|text| !text.is_empty());
    let place = place.ok_or_else(|| Error::invalid("'sshcmd' option required (-o sshcmd=user@host:/path)"))?;
    if place.starts_with('-') || !place.contains(':') {
        return Err(Error::invalid(format!("'sshcmd' must be user@host:/path, not {place:?}")));
    }
    match options.iter().find(|(key, value)| key.contains(['\n', ',']) || value.contains('\n')) {
        Some((key, _)) => Err(Error::invalid(format!("invalid option: {key:?}"))),
        None => Ok(()),
    }
}

/// Builds the `sshfs` arguments. `directory` holds the `known_hosts` file.
fn sshfs_arguments(options: &DriverOptions, at: &Path, directory: &Path) -> Vec<String> {
    let mut out = vec![options.get("sshcmd").cloned().unwrap_or_default(), at.to_string_lossy().into_owned()];
    let mut add = |name: &str, value: &str| {
        out.push("-o".into());
        out.push(if value.is_empty() { name.to_owned() } else { format!("{name}={value}") });
    };
    // Containers run as any user. The mount point's parent keeps other host users out.
    add("allow_other", "");
    if options.contains_key("password") {
        add("password_stdin", "");
    } else {
        // Never prompt for input.
        add("BatchMode", "yes");
    }
    let given = |name: &str| options.keys().any(|key| key.eq_ignore_ascii_case(name));
    for (name, value) in DEFAULTS.iter().filter(|(name, _)| !given(name)) {
        add(name, value);
    }
    if !given("UserKnownHostsFile") {
        add("UserKnownHostsFile", &directory.join("known_hosts").to_string_lossy());
    }
    for (name, value) in
        options.iter().filter(|(name, _)| !matches!(name.as_str(), "sshcmd" | "password" | "allow_other"))
    {
        add(name, value);
    }
    out
}

/// Mounts the volume and returns once it is ready. `sshfs` keeps running in the background until the volume is
/// unmounted, even if the daemon exits.
///
/// # Errors
/// `sshfs` is not installed, or it fails, in which case the error includes its output.
pub(crate) async fn mount(options: &DriverOptions, at: &Path, directory: &Path) -> Result<()> {
    validate_options(options)?;
    // Use a file, because the background process would keep a pipe open.
    let complaints = tempfile::tempfile()?;
    let mut command = Command::new(PROGRAM);
    command
        .args(sshfs_arguments(options, at, directory))
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(complaints.try_clone()?)
        .current_dir("/")
        .process_group(0)
        .kill_on_drop(true);
    // Otherwise it could complete an untracked mount after the daemon has died.
    kill_on_parent_death(&mut command);
    let mut child = command.spawn().map_err(|error| match error.kind() {
        std::io::ErrorKind::NotFound => Error::unavailable(
            "volumes of the driver sshfs need the program sshfs, which this machine lacks: install the package sshfs",
        ),
        _ => Error::internal(format!("start sshfs: {error}")),
    })?;
    if let Some(mut input) = child.stdin.take() {
        let password = options.get("password").map(String::as_str).unwrap_or_default();
        // If the process has already exited, its own error explains why.
        let _ = input.write_all(format!("{password}\n").as_bytes()).await;
    }
    let status = match tokio::time::timeout(MOUNT_TIMEOUT, child.wait()).await {
        Ok(status) => status?,
        Err(_) => {
            // Fails only if sshfs has just exited.
            let _ = child.kill().await;
            return Err(Error::unavailable(format!("sshfs: no connection within {} s", MOUNT_TIMEOUT.as_secs())));
        }
    };
    if status.success() {
        return Ok(());
    }
    Err(Error::internal(format!("sshfs command execute failed: {status} ({})", read_stderr(complaints))))
}

fn read_stderr(mut file: std::fs::File) -> String {
    use std::io::{Read, Seek};
    let mut text = Vec::new();
    let read = file.rewind().and_then(|()| file.take(STDERR_BYTES_MAX as u64).read_to_end(&mut text));
    if read.is_err() {
        return String::new();
    }
    String::from_utf8_lossy(&text).trim().replace('\n', "; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(pairs: &[(&str, &str)]) -> DriverOptions {
        pairs.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect()
    }

    #[test]
    fn the_password_is_never_an_argument_and_own_options_win() {
        let given = options(&[("sshcmd", "u@h:/d"), ("password", "hush"), ("port", "2222"), ("ConnectTimeout", "3")]);
        let line = sshfs_arguments(&given, Path::new("/at"), Path::new("/f")).join(" ");
        assert!(line.starts_with("u@h:/d /at -o allow_other -o password_stdin "), "{line}");
        assert!(line.contains("-o port=2222") && !line.contains("hush"), "{line}");
        assert!(line.contains("ConnectTimeout=3") && !line.contains("ConnectTimeout=10"), "{line}");
    }

    #[test]
    fn what_is_no_place_is_refused() {
        for (pairs, text) in [
            (&[("password", "x")][..], "'sshcmd' option required"),
            (&[("sshcmd", "-oProxyCommand=x:")], "must be user@host:/path"),
            (&[("sshcmd", "host")], "must be user@host:/path"),
            (&[("sshcmd", "h:/"), ("port", "1\n2")], "invalid option: \"port\""),
        ] {
            let error = validate_options(&options(pairs)).unwrap_err();
            assert!(error.message.contains(text), "{}", error.message);
        }
    }
}
