//! `volume backup`, `restore`, `move` and `ls --swarm`: what stock clients do not have.

use crate::cell::text;
use crate::client::{Payload, query, segment};
use crate::flags::ListFlags;
use crate::flags::network::{VolumeBackup, VolumeMove, VolumeRestore};
use crate::format::Listing;
use crate::{Client, Failure, Outcome, raw, stream, terminal};
use anyhow::{Context, anyhow};
use hyper::Method;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::Value;
use skep_json::json;
use std::time::Duration;
use tokio::io::AsyncRead;

const POLL: Duration = Duration::from_millis(200);

async fn all(client: &Client) -> Outcome<Vec<Value>> {
    Ok(client.get("/skep/volumes").await?.as_array().cloned().unwrap_or_default())
}

/// Returns the id of the only node that has a volume; `None` if none does. `flag` is how the user names one.
async fn holder(client: &Client, volume: &str, flag: &str) -> Outcome<Option<String>> {
    let mut copies = all(client).await?;
    copies.retain(|copy| copy["Name"] == volume && copy["Move"]["Phase"] != "removing");
    if copies.len() > 1 {
        let nodes: Vec<String> = copies.iter().map(|copy| text(&copy["Node"])).collect();
        return Err(anyhow!("volume {volume} is on the nodes {}: name one with {flag}", nodes.join(", ")).into());
    }
    Ok(copies.first().map(|copy| text(&copy["NodeID"])))
}

/// Returns the path of a volume's content: on the node that was named, else here, else on the node that has it.
async fn place(client: &Client, volume: &str, node: Option<&String>) -> Outcome<String> {
    let node = match node {
        Some(node) => Some(node.clone()),
        None if client.get(&format!("/volumes/{}", segment(volume))).await.is_ok() => None,
        None => match holder(client, volume, "--node").await {
            // This node is no manager, and knows only itself.
            Err(Failure::Api(error)) if error.status == 503 => None,
            found => found?,
        },
    };
    let there = node.map(|node| format!("/skep/nodes/{}", segment(&node))).unwrap_or_default();
    Ok(format!("{there}/skep/volumes/{}/backup", segment(volume)))
}

/// Counts bytes on standard error, if that is a terminal.
fn meter() -> ProgressBar {
    let style =
        ProgressStyle::with_template("{bytes} in {elapsed}").unwrap_or_else(|_| ProgressStyle::default_spinner());
    ProgressBar::no_length().with_style(style)
}

pub(super) async fn backup(client: &Client, flags: &VolumeBackup) -> Outcome {
    let path = place(client, &flags.volume, flags.node.as_ref()).await? + &query(&[("command", &flags.command)]);
    if flags.file == "-" {
        if terminal::output_is_terminal() {
            return Err(anyhow!("refusing to write a backup to a terminal: name a file, or redirect").into());
        }
        return stream::print_body(stream::get_stream(client, &path).await?).await;
    }
    // A backup that breaks off must not look like one, nor cost the one before.
    let partial = format!("{}.partial", flags.file);
    let mut options = tokio::fs::OpenOptions::new();
    let mut file = options
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&partial)
        .await
        .with_context(|| partial.clone())?;
    let written = async {
        stream::download(stream::get_stream(client, &path).await?, meter().wrap_async_write(&mut file)).await?;
        file.sync_all().await?;
        Ok(tokio::fs::rename(&partial, &flags.file).await?)
    };
    let written: Outcome = written.await;
    if written.is_err() {
        tokio::fs::remove_file(&partial).await?;
    }
    written
}

pub(super) async fn restore(client: &Client, flags: &VolumeRestore) -> Outcome {
    let reader: Box<dyn AsyncRead + Send + Sync + Unpin> = match flags.file.as_str() {
        "-" if terminal::input_is_terminal() => {
            return Err(anyhow!("standard input is a terminal: name a file, or redirect").into());
        }
        "-" => Box::new(meter().wrap_async_read(tokio::io::stdin())),
        path => Box::new(
            meter().wrap_async_read(tokio::fs::File::open(path).await.with_context(|| format!("open {path}"))?),
        ),
    };
    let path = place(client, &flags.volume, flags.node.as_ref()).await?
        + &query(&[("force", if flags.force { "1" } else { "" })]);
    client.send(Method::PUT, &path, &[], Payload::Stream { reader, content_type: "application/x-tar" }).await?;
    println!("{}", flags.volume);
    Ok(())
}

pub(super) async fn move_to(client: &Client, flags: &VolumeMove) -> Outcome {
    let volume = &flags.volume;
    let from = match &flags.from {
        Some(from) => from.clone(),
        None => holder(client, volume, "--from")
            .await?
            .ok_or_else(|| anyhow!("no node has a volume {volume} on its disk"))?,
    };
    let path = format!("/skep/volumes/{}/move{}", segment(volume), query(&[("from", &from), ("to", &flags.node)]));
    let begun = client.post(&path, Value::Null).await?;
    if !flags.detach {
        follow_move(client, volume, &begun).await?;
    }
    begun["Volumes"].as_array().into_iter().flatten().for_each(|volume| println!("{}", text(volume)));
    Ok(())
}

/// Tells of each phase of a move until it is over.
async fn follow_move(client: &Client, volume: &str, begun: &Value) -> Outcome {
    let mut told = String::new();
    loop {
        let copies = all(client).await?;
        let Some(moving) = copies.iter().map(|copy| &copy["Move"]).find(|moving| moving["ID"] == begun["ID"]) else {
            return Ok(());
        };
        if moving["Phase"] == "failed" {
            return Err(anyhow!("volume {volume} stays where it is: {}", text(&moving["Error"])).into());
        }
        let state = move_state(moving);
        if state != told {
            eprintln!("{state}");
        }
        told = state;
        tokio::time::sleep(POLL).await;
    }
}

fn move_state(moving: &Value) -> String {
    let to = text(&moving["To"]);
    match moving["Phase"].as_str().unwrap_or_default() {
        "copying" => format!("copying to {to} while its tasks run"),
        "stopping" => format!("stopping its tasks and copying the rest to {to}"),
        "removing" => format!("moved to {to}; removing the old copy"),
        _ => format!("its move to {to} failed: {}", text(&moving["Error"])),
    }
}

pub(super) async fn list(client: &Client, flags: &ListFlags) -> Outcome {
    let row = |copy: &Value| {
        let services: Vec<String> = copy["Services"].as_array().into_iter().flatten().map(text).collect();
        let status = match &copy["Move"] {
            _ if copy["NodeState"] == "down" => "its node is down".to_owned(),
            Value::Null => String::new(),
            moving => move_state(moving),
        };
        json!({"Name": copy["Name"], "Node": copy["Node"], "Services": services.join(", "), "Status": status})
    };
    let mut rows: Vec<Value> = all(client).await?.iter().map(row).collect();
    rows.sort_by_key(|row| (text(&row["Name"]), text(&row["Node"])));
    let columns = [("Name", "VOLUME NAME"), ("Node", "NODE"), ("Services", "SERVICES"), ("Status", "STATUS")];
    Listing { columns: &columns, rows, id: "Name", formats: raw::NONE }.print(&flags.format, flags.quiet)
}
