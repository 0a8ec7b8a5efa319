//! `swarm backup` and `swarm restore`: save the swarm's state to a file or a repository, and restore it.

use super::unlock::prompt_secret;
use crate::client::{RequestPayload, build_query_string};
use crate::cmd::passphrase_file::{read_passphrase, read_passphrase_candidates};
use crate::cmd::print_warnings;
use crate::cmd::service::backup::{remedy_parameters, request_backup, short_id_and_time};
use crate::flags::swarm::{BackupFlags, RestoreFlags};
use crate::output_file::AtomicOutputFile;
use crate::{Client, CommandResult, terminal};
use anyhow::{Context, anyhow};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::Method;
use serde_json::json;
use skep_api_types::RedactedString;
use skep_api_types::service::{SwarmBackupFetchRequest, SwarmBackupFetchResponse};
use skep_api_types::swarm::ClusterInfo;
use std::io::{Cursor, Read as _};
use std::path::{Path, PathBuf};
use tokio::io::AsyncWriteExt;

const SECRET_HEADER: &str = "X-Skep-Secret";
const FILE_MODE: u32 = 0o600;
/// The file name that means stdin or stdout.
const STANDARD: &str = "-";

pub(crate) async fn backup(client: &Client, flags: &BackupFlags) -> CommandResult {
    let Some(file) = &flags.file else { return back_up_to_repository(client, flags).await };
    let is_output = is_stdio_path(file);
    if is_output && terminal::output_is_terminal() {
        return Err(
            anyhow!("refusing to write a backup to a terminal: name a file, or redirect standard output").into()
        );
    }
    let swarm: ClusterInfo = client.get_decoded("/swarm").await?;
    let is_locked = swarm.spec.encryption_config.auto_lock_managers;
    let passphrase = match &flags.passphrase_file {
        Some(path) => Some(read_passphrase(path)?),
        None if is_locked => None,
        None => Some(prompt_passphrase("Enter a passphrase for the backup: ", "the backup").await?),
    };
    let headers: Vec<(&str, String)> = passphrase.iter().map(|text| (SECRET_HEADER, BASE64.encode(text))).collect();
    let response = client.send(Method::POST, "/swarm/backup", &headers, RequestPayload::Empty).await?;
    let bytes = response.into_body().collect().await.map_err(anyhow::Error::from)?.to_bytes();
    let with = if passphrase.is_some() { "the passphrase" } else { "the swarm's unlock key" };
    let place = if is_output { "standard output".to_owned() } else { file.display().to_string() };
    let said = format!("Swarm {} written to {place} ({} bytes, sealed with {with}).", swarm.id, bytes.len());
    if is_output {
        crate::output::write_stdout_or_stderr(1, &bytes)?;
        eprintln!("{said}");
        return Ok(());
    }
    let mut output = AtomicOutputFile::create(file, FILE_MODE).await?;
    output.file.write_all(&bytes).await.with_context(|| place)?;
    output.finish(true).await?;
    println!("{said}");
    Ok(())
}

async fn back_up_to_repository(client: &Client, flags: &BackupFlags) -> CommandResult {
    let mut remedies = remedy_parameters(&flags.remedies);
    remedies.extend(flags.resume.then_some("resume"));
    request_backup(client, "/swarm/repository/backup", &remedies).await
}

pub(crate) async fn restore(client: &Client, flags: &RestoreFlags) -> CommandResult {
    if let Some(backup) = &flags.backup {
        return restore_from_repository(client, flags, backup).await;
    }
    let mut secrets = match &flags.passphrase_file {
        Some(path) => read_passphrase_candidates(path)?,
        None => vec![prompt_passphrase("Enter the backup's passphrase or unlock key: ", "the backup").await?],
    };
    let last = secrets.pop().context("a passphrase is needed")?;
    let backup = read_file(&flags.file).with_context(|| flags.file.display().to_string())?;
    for secret in secrets {
        if let Ok(id) = restore_with_passphrase_or_key(client, flags, &backup, &secret).await {
            return print_restore_message(&id);
        }
    }
    let id = restore_with_passphrase_or_key(client, flags, &backup, &last).await?;
    print_restore_message(&id)
}

async fn restore_from_repository(client: &Client, flags: &RestoreFlags, backup: &str) -> CommandResult {
    // The daemon would refuse too, but only after it has loaded all images.
    if !client.fetch_system_info().await?.swarm.node_id.is_empty() {
        return Err(anyhow!("this node is in a swarm: first run skep swarm leave --force, or use a new server").into());
    }
    let password = match &flags.passphrase_file {
        Some(path) => read_passphrase(path)?,
        None => prompt_passphrase("Enter the repository's password: ", "the repository").await?,
    };
    let read_keys = |path: &PathBuf| std::fs::read_to_string(path).with_context(|| path.display().to_string());
    let request = SwarmBackupFetchRequest {
        repository: flags.file.to_string_lossy().into_owned(),
        password: RedactedString(password.clone()),
        bucket_keys: RedactedString(flags.bucket_keys_file.as_ref().map(read_keys).transpose()?.unwrap_or_default()),
        backup: backup.to_owned(),
    };
    let fetched: SwarmBackupFetchResponse = client.post_decoded("/swarm/repository/fetch", json!(request)).await?;
    let state = BASE64.decode(&fetched.state).context("the daemon's response is malformed")?;
    let node = restore_with_passphrase_or_key(client, flags, &state.into(), &password).await?;
    let (id, time) = short_id_and_time(&fetched.backup);
    eprintln!("Restored backup {id}, from {time}.");
    print_warnings(&fetched.warnings);
    print_restore_message(&node)
}

fn print_restore_message(id: &str) -> CommandResult {
    println!("Swarm restored: current node ({id}) is its only manager.");
    println!("Other managers of before are not members any more: let them leave, and join again.");
    eprintln!("Any backup plans are paused: if this swarm replaces the original, run skep swarm backup --resume.");
    eprintln!("Services whose data may be stale wait for you: run skep doctor once the workers have reconnected.");
    Ok(())
}

/// Restores the swarm with one passphrase or unlock key, and returns the node ID.
async fn restore_with_passphrase_or_key(
    client: &Client,
    flags: &RestoreFlags,
    backup: &Bytes,
    secret: &str,
) -> CommandResult<String> {
    let path = format!(
        "/swarm/restore{}",
        build_query_string(&[
            ("listenAddr", &flags.listen_addr),
            ("advertiseAddr", &flags.advertise_addr),
            ("dataPathAddr", &flags.data_path_addr),
        ])
    );
    let headers = [(SECRET_HEADER, BASE64.encode(secret))];
    let payload = RequestPayload::Stream {
        reader: Box::new(Cursor::new(backup.clone())),
        content_type: "application/octet-stream",
    };
    let response = client.send(Method::POST, &path, &headers, payload).await?;
    let bytes = response.into_body().collect().await.map_err(anyhow::Error::from)?.to_bytes();
    Ok(serde_json::from_slice(&bytes)?)
}

/// Prompts for a passphrase.
///
/// # Errors
/// No passphrase is entered. The message suggests `--passphrase-file`.
async fn prompt_passphrase(prompt: &'static str, what: &str) -> anyhow::Result<String> {
    let response = tokio::task::spawn_blocking(move || prompt_secret(prompt)).await?;
    response.map_err(|error| anyhow!("{error}: {what} needs a passphrase, which --passphrase-file FILE reads"))
}

fn is_stdio_path(path: &Path) -> bool {
    path.as_os_str() == STANDARD
}

fn read_file(path: &Path) -> std::io::Result<Bytes> {
    let mut bytes = Vec::new();
    if is_stdio_path(path) {
        std::io::stdin().lock().read_to_end(&mut bytes)?;
    } else {
        std::fs::File::open(path)?.read_to_end(&mut bytes)?;
    }
    Ok(bytes.into())
}
