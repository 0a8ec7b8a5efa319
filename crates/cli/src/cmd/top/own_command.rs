//! How the dashboard runs another command of this CLI on its terminal.

use crate::flags::SkepCli;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// The path of the skep binary, and the flags that select its daemon.
pub(crate) struct OwnCommand {
    pub(super) path: PathBuf,
    pub(super) flags: Vec<OsString>,
}

/// Returns the command that runs this CLI, including the flags that select the daemon. On Linux it
/// uses `/proc/self/exe`, so it keeps working after an upgrade replaces the binary.
pub(crate) fn current_exe_command(parsed: &SkepCli) -> OwnCommand {
    let tls = &parsed.tls;
    let mut flags = Vec::<OsString>::new();
    let files = [("--tlscacert", &tls.tlscacert), ("--tlscert", &tls.tlscert), ("--tlskey", &tls.tlskey)];
    let files = files
        .map(|(flag, path)| (flag, Path::new(path)))
        .into_iter()
        .chain(parsed.config.as_deref().map(|path| ("--config", path)));
    // An empty path has no absolute form.
    flags
        .extend(files.filter_map(|(flag, path)| Some([flag.into(), std::path::absolute(path).ok()?.into()])).flatten());
    for (flag, value) in [("--host", &parsed.host), ("--context", &parsed.context)] {
        flags.extend(value.iter().flat_map(|value| [flag.into(), value.into()]));
    }
    flags.extend(
        [("--tls", tls.tls), ("--tlsverify", tls.tlsverify)]
            .into_iter()
            .filter(|(_, is_on)| *is_on)
            .map(|(flag, _)| flag.into()),
    );
    let started_from = std::env::current_exe().ok().filter(|_| !cfg!(target_os = "linux"));
    OwnCommand { path: started_from.unwrap_or_else(|| "/proc/self/exe".into()), flags }
}
