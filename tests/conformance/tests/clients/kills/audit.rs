//! Compares what the daemon reports with what is on its disk and in the kernel.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use sha2::{Digest, Sha256};
use skep_conformance::{Host, wait};
use std::collections::BTreeSet;
use std::fs;
use std::io::Read;
use std::path::Path;
use std::process::Stdio;

/// Checks that there are no orphaned resources and that no known object is missing its resources.
pub(super) fn whole(host: &Host) -> Result<()> {
    images(host)?;
    layers(host)?;
    containers(host)?;
    volumes(host)?;
    let running = host.ok(&["ps", "-q"])?.lines().count();
    // The shim of a container that was being removed exits by itself.
    wait::until("a shim for each running container", || {
        let shims = host.role_pids("shim")?.len();
        ensure!(shims == running, "{shims} shims of {running} containers");
        Ok(())
    })
}

/// Checks that only the state of an empty engine remains.
pub(super) fn nothing_is_left(host: &Host) -> Result<()> {
    whole(host)?;
    for directory in ["containers", "overlay", "volumes", "image/layers", "image/blobs/sha256", "image/tmp"] {
        let left = entries(&host.scratch().join("lib").join(directory))?;
        ensure!(left.is_empty(), "{directory} holds {left:?}");
    }
    Ok(())
}

/// Checks that each image's content matches its digests.
fn images(host: &Host) -> Result<()> {
    let ids = image_ids(host)?;
    for id in &ids {
        let mut save = host.command(&["save", id]).stdout(Stdio::piped()).spawn()?;
        let mut archive = tar::Archive::new(save.stdout.take().context("a piped output")?);
        let mut blobs = 0;
        for entry in archive.entries()? {
            let mut entry = entry?;
            let path = entry.path()?.to_string_lossy().into_owned();
            let Some(digest) = path.strip_prefix("blobs/sha256/") else { continue };
            let mut content = Vec::new();
            entry.read_to_end(&mut content)?;
            ensure!(hex::encode(Sha256::digest(&content)) == digest, "{path} of image {id} has another content");
            blobs += 1;
        }
        ensure!(save.wait()?.success() && blobs >= 2, "image {id} cannot be saved");
    }
    Ok(())
}

fn image_ids(host: &Host) -> Result<BTreeSet<String>> {
    Ok(host.ok(&["images", "-aq", "--no-trunc"])?.lines().map(str::to_owned).collect())
}

/// Checks that every layer on disk belongs to an image or container, and that `system df` counts them all.
fn layers(host: &Host) -> Result<()> {
    let mut named = BTreeSet::new();
    for id in image_ids(host)? {
        let image = host.inspect(&["image", "inspect", &id])?;
        let mut chain = String::new();
        for layer in image["RootFS"]["Layers"].as_array().into_iter().flatten().filter_map(Value::as_str) {
            chain = match chain.is_empty() {
                true => layer.to_owned(),
                false => format!("sha256:{}", hex::encode(Sha256::digest(format!("{chain} {layer}")))),
            };
            named.insert(chain.trim_start_matches("sha256:").to_owned());
        }
    }
    let root = host.scratch().join("lib/image");
    let found = entries(&root.join("layers"))?;
    ensure!(found == named, "layers {found:?}, images name {named:?}");
    let half_made = entries(&root.join("tmp"))?;
    ensure!(half_made.is_empty(), "half made: {half_made:?}");
    let mut bytes = 0;
    for layer in &found {
        bytes += content_bytes(&root.join("layers").join(layer).join("diff"))?;
    }
    let told = host.get("/system/df")?["LayersSize"].as_u64().context("LayersSize")?;
    ensure!(told == bytes, "system df tells of {told} bytes in layers, there are {bytes}");
    Ok(())
}

/// Checks that directories exist for exactly the known containers.
fn containers(host: &Host) -> Result<()> {
    let known: BTreeSet<String> = host.ok(&["ps", "-aq", "--no-trunc"])?.lines().map(str::to_owned).collect();
    for directory in ["containers", "overlay"] {
        let found = entries(&host.scratch().join("lib").join(directory))?;
        ensure!(found == known, "{directory} {found:?}, there are {known:?}");
    }
    for id in &known {
        host.inspect(&["inspect", id])?;
    }
    Ok(())
}

/// Checks that every volume belongs to a container, since the test creates no others.
fn volumes(host: &Host) -> Result<()> {
    let mut used = BTreeSet::new();
    for id in host.ok(&["ps", "-aq"])?.lines() {
        let mounts = host.inspect(&["inspect", id])?["Mounts"].clone();
        used.extend(
            mounts.as_array().into_iter().flatten().filter_map(|mount| mount["Name"].as_str()).map(str::to_owned),
        );
    }
    let found: BTreeSet<String> = host.ok(&["volume", "ls", "-q"])?.lines().map(str::to_owned).collect();
    ensure!(found == used, "volumes {found:?}, containers use {used:?}");
    let on_disk = entries(&host.scratch().join("lib/volumes"))?;
    ensure!(found == on_disk, "volumes {found:?}, on disk {on_disk:?}");
    Ok(())
}

fn entries(directory: &Path) -> Result<BTreeSet<String>> {
    let read = fs::read_dir(directory).with_context(|| directory.display().to_string())?;
    read.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

/// Returns the total size of the regular files under a directory.
fn content_bytes(directory: &Path) -> Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        bytes += match metadata.is_dir() {
            true => content_bytes(&entry.path())?,
            false if metadata.is_file() => metadata.len(),
            false => 0,
        };
    }
    Ok(bytes)
}
