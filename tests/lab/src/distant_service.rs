//! Makes a local bucket or registry behave like a rented one: each request takes 30 ms longer, and is counted.

use crate::{KillOnDrop, Node};
use anyhow::Result;
use std::fs;
use std::path::PathBuf;

pub struct DistantService {
    log: PathBuf,
    _processes: [KillOnDrop; 2],
}

impl DistantService {
    /// Listens on `port`, before the shell command `server`, which must listen on the next one. One request in
    /// `refusal_period` gets S3's `503 SlowDown`.
    ///
    /// # Errors
    /// When a process cannot be started.
    pub fn start(node: &Node, server: &str, port: u16, refusal_period: Option<u32>) -> Result<Self> {
        let log = node.scratch().join(format!("requests-{port}"));
        fs::write(&log, "")?;
        let period = refusal_period.unwrap_or(u32::MAX).to_string();
        let front =
            ["node", "-e", include_str!("distant_service.js"), &port.to_string(), &period, &log.to_string_lossy()];
        let processes =
            [KillOnDrop(node.spawn_inside(&front)?), KillOnDrop(node.spawn_inside(&["sh", "-ec", server])?)];
        Ok(Self { log: log.clone(), _processes: processes })
    }

    /// Returns the method and the path of each request since the last call.
    ///
    /// # Errors
    /// When the log cannot be read or emptied.
    pub fn take_requests(&self) -> Result<Vec<String>> {
        let requests = fs::read_to_string(&self.log)?;
        fs::write(&self.log, "")?;
        Ok(requests.lines().map(str::to_owned).collect())
    }
}
