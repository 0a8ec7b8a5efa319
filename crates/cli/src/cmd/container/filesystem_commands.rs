//! The `diff`, `export` and `commit` subcommands, which read a container's filesystem.

use crate::client::{append_query_parameter, build_query_string, encode_path_segment};
use crate::flags::container_files::{CommitFlags, DiffFlags, ExportFlags};
use crate::{Client, CommandResult, stream};
use anyhow::anyhow;
use serde_json::Value;
use skep_api_types::container::{FileChange, IdResponse};

pub(crate) async fn print_filesystem_changes(client: &Client, flags: &DiffFlags) -> CommandResult {
    let changes: Vec<FileChange> =
        client.get_decoded(&format!("/containers/{}/changes", encode_path_segment(&flags.container))).await?;
    for change in changes {
        let kind = match change.kind {
            0 => "C",
            1 => "A",
            _ => "D",
        };
        println!("{kind} {}", change.path);
    }
    Ok(())
}

pub(crate) async fn export_filesystem(client: &Client, flags: &ExportFlags) -> CommandResult {
    if flags.output.is_none() && crate::terminal::output_is_terminal() {
        return Err(anyhow!("cowardly refusing to save to a terminal. Use the -o flag or redirect").into());
    }
    let response = stream::get_streaming_response(
        client,
        &format!("/containers/{}/export", encode_path_segment(&flags.container)),
    )
    .await?;
    let Some(path) = &flags.output else {
        return stream::print_body(response).await;
    };
    stream::save_body_to_file(response, path).await
}

pub(crate) async fn commit_container(client: &Client, flags: &CommitFlags) -> CommandResult {
    let reference = flags.reference.as_deref().unwrap_or_default();
    let (repository, tag) = match reference.rsplit_once(':') {
        Some((repository, tag)) if !tag.contains('/') => (repository, tag),
        _ => (reference, ""),
    };
    let mut options = build_query_string(&[
        ("container", &flags.container),
        ("repo", repository),
        ("tag", tag),
        ("comment", &flags.message),
        ("author", &flags.author),
        ("pause", if flags.pause { "1" } else { "0" }),
    ]);
    for change in &flags.change {
        append_query_parameter(&mut options, "changes", change);
    }
    println!("{}", client.post_decoded::<IdResponse>(&format!("/commit{options}"), Value::Null).await?.id);
    Ok(())
}
