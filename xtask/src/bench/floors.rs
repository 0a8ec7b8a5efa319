//! Measures the steps that no engine can avoid, on the disk that the other benchmarks use.
//!
//! `load` hashes and writes half of the image, and the client reads and sends all of it.

use super::table::{Measured, plain};
use crate::sh::{output, target};
use anyhow::Result;
use sha2::{Digest, Sha256};
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

/// The size of the image in the table of images.
const IMAGE_BYTES: usize = 149_000_000;
/// About the size of the Raft entry that creates a service.
const ENTRY_BYTES: usize = 1500;

pub(crate) fn measure(cli: &Path) -> Result<String> {
    let parent = target().join("bench");
    fs::create_dir_all(&parent)?;
    let directory = tempfile::tempdir_in(parent)?;
    let path = directory.path().join("file");
    let image = vec![1; IMAGE_BYTES];

    let client = repeat(20, || time_ms(|| output(Command::new(cli).arg("--version"))))?;
    let hash = repeat(5, || time_ms(|| Ok(std::hint::black_box(Sha256::digest(&image)))))?;
    let mut writes = Vec::new();
    let mut removals = Vec::new();
    for _ in 0..5 {
        writes.push(time_ms(|| append_and_sync(&mut File::create(&path)?, &image))?);
        removals.push(time_ms(|| Ok(fs::remove_file(&path)?))?);
    }
    let mut log = File::create(&path)?;
    let entry = repeat(300, || time_ms(|| append_and_sync(&mut log, &image[..ENTRY_BYTES])))?;

    let rows = [
        ("start of the `docker` client", client),
        ("SHA-256 of 149 MB, on one core", hash),
        ("write and sync a file of 149 MB", Measured::median(writes, "ms")?),
        ("delete that file", Measured::median(removals, "ms")?),
        ("append 1.5 kB to a file and sync it", entry),
    ];
    Ok(plain(&["step".into(), "time".into()], &rows.map(|(step, time)| vec![step.into(), time.show()])))
}

fn repeat(count: usize, mut measure_ms: impl FnMut() -> Result<f64>) -> Result<Measured> {
    Measured::median((0..count).map(|_| measure_ms()).collect::<Result<_>>()?, "ms")
}

fn time_ms<T>(work: impl FnOnce() -> Result<T>) -> Result<f64> {
    let begin = Instant::now();
    work()?;
    Ok(begin.elapsed().as_secs_f64() * 1000.0)
}

fn append_and_sync(file: &mut File, bytes: &[u8]) -> Result<()> {
    file.write_all(bytes)?;
    Ok(file.sync_data()?)
}
