//! The access log: one line of JSON per request, on the node where the request entered.
//!
//! A service's log is a series of files `SERVICE-ID.GENERATION.log`. A full file is never renamed, so that a reader's
//! position stays valid, and so that a replaced proxy can write beside its successor.
//!
//! A request thus costs no Raft write and no traffic, and is logged without the daemon. A lost node takes its lines
//! along.

pub(crate) mod entry;
mod reader;
pub(crate) mod writer;

pub use reader::read_page;
use std::io;
use std::path::{Path, PathBuf};

fn file_path(directory: &Path, service_id: &str, generation: u64) -> PathBuf {
    directory.join(format!("{service_id}.{generation}.log"))
}

/// Lists the generations of a service's log, oldest first.
fn list_generations(directory: &Path, service_id: &str) -> io::Result<Vec<u64>> {
    let mut generations = Vec::new();
    for file in std::fs::read_dir(directory)? {
        let name = file?.file_name();
        let number =
            name.to_str().and_then(|name| name.strip_prefix(service_id)?.strip_prefix('.')?.strip_suffix(".log"));
        generations.extend(number.and_then(|number| number.parse::<u64>().ok()));
    }
    generations.sort_unstable();
    Ok(generations)
}
