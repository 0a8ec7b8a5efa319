//! The `diff`, `export` and `commit` subcommands, which read a container's filesystem.

use crate::client::{add_parameter, encode_segment, query};
use crate::flags::container_files::{Commit, Diff, Export};
use crate::{Client, Outcome, stream};
use anyhow::anyhow;
use serde_json::Value;
use skep_api_types::container::{FileChange, IdResponse};

pub(crate) async fn diff(client: &Client, flags: &Diff) -> Outcome {
    let changes: Vec<FileChange> =
        client.get_as(&format!("/containers/{}/changes", encode_segment(&flags.container))).await?;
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

pub(crate) async fn export(client: &Client, flags: &Export) -> Outcome {
    if flags.output.is_none() && crate::terminal::output_is_terminal() {
        return Err(anyhow!("cowardly refusing to save to a terminal. Use the -o flag or redirect").into());
    }
    let response =
        stream::get_stream(client, &format!("/containers/{}/export", encode_segment(&flags.container))).await?;
    let Some(path) = &flags.output else {
        return stream::print_body(response).await;
    };
    stream::save(response, path).await
}

pub(crate) async fn commit(client: &Client, flags: &Commit) -> Outcome {
    let reference = flags.reference.as_deref().unwrap_or_default();
    let (repository, tag) = match reference.rsplit_once(':') {
        Some((repository, tag)) if !tag.contains('/') => (repository, tag),
        _ => (reference, ""),
    };
    let mut options = query(&[
        ("container", &flags.container),
        ("repo", repository),
        ("tag", tag),
        ("comment", &flags.message),
        ("author", &flags.author),
        ("pause", if flags.pause { "1" } else { "0" }),
    ]);
    for change in &flags.change {
        add_parameter(&mut options, "changes", change);
    }
    println!("{}", client.post_as::<IdResponse>(&format!("/commit{options}"), Value::Null).await?.id);
    Ok(())
}
