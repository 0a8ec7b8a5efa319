//! The `image` subcommands.

mod swarm_images;

use super::image_platform::{check_image_platforms, platform_to_json};
use super::inspect::{IMAGE, inspect_with_query_parameter};
use super::pull_push;
use crate::client::{RequestPayload, append_query_parameter, build_query_string, encode_filters, encode_path_segment};
use crate::flags::image::{
    HistoryFlags, ImageCommand, ImageListFlags, ImportFlags, LoadFlags, RmiFlags, SaveFlags, TagFlags,
};
use crate::format::PrintableList;
use crate::response::decode;
use crate::table_cell::format_cell;
use crate::{Client, CommandResult, humanize, list_format_templates, stream};
use anyhow::{Context, anyhow};
use chrono::Utc;
use hyper::Method;
use serde_json::{Value, json};
use skep_api_types::image::{HistoryEntry, ImageDeleteEntry, ImageSummary};
use skep_units::size;
use std::slice;
use tokio::io::AsyncRead;

pub(crate) async fn dispatch(client: &Client, verb: ImageCommand) -> CommandResult {
    match verb {
        ImageCommand::Build(flags) => super::build::build_image(client, *flags).await,
        ImageCommand::History(flags) => show_history(client, &flags).await,
        ImageCommand::Import(flags) => import(client, flags).await,
        ImageCommand::Inspect(flags) => {
            let platform = build_query_string(&[("platform", &platform_to_json(&flags.platform))]);
            inspect_with_query_parameter(client, &flags.inspect, &IMAGE, platform.trim_start_matches('?')).await
        }
        ImageCommand::Load(flags) => load(client, &flags).await,
        ImageCommand::Ls(flags) => list(client, &flags).await,
        ImageCommand::Prune(flags) => {
            let warning = if flags.all {
                "This will remove all images without at least one container associated to them."
            } else {
                "This will remove all dangling images."
            };
            super::system::confirm_and_prune(client, "images", &flags, warning).await
        }
        ImageCommand::Pull(flags) => pull_push::pull(client, &flags).await,
        ImageCommand::Push(flags) => pull_push::push(client, &flags).await,
        ImageCommand::Rm(flags) => remove(client, &flags).await,
        ImageCommand::Save(flags) => save(client, &flags).await,
        ImageCommand::Tag(flags) => tag(client, &flags).await,
    }
}

pub(crate) async fn list(client: &Client, flags: &ImageListFlags) -> CommandResult {
    if flags.tree {
        return Err(anyhow!("--tree is not supported: an image here is for one platform").into());
    }
    if flags.swarm {
        return swarm_images::list_swarm_images(client, flags).await;
    }
    let mut given = flags.list.filter.clone();
    given.extend(flags.repository.iter().map(|name| format!("reference={name}")));
    let options =
        build_query_string(&[("all", if flags.all { "1" } else { "" }), ("filters", &encode_filters(&given)?)]);
    let images: Vec<ImageSummary> = client.get_decoded(&format!("/images/json{options}")).await?;
    let rows = images.iter().flat_map(|image| image_rows(image, flags)).collect();
    let mut columns = vec![
        ("Repository", "REPOSITORY"),
        ("Tag", "TAG"),
        ("ID", "IMAGE ID"),
        ("CreatedSince", "CREATED"),
        ("Size", "SIZE"),
    ];
    if flags.digests {
        columns.insert(2, ("Digest", "DIGEST"));
    }
    let formats = if flags.digests { list_format_templates::IMAGES_WITH_DIGEST } else { list_format_templates::IMAGES };
    PrintableList { columns: &columns, rows, id: "ID", formats }.print(&flags.list.format, flags.list.quiet)
}

/// Builds one row per tag of an image, or a single `<none>` row if it is untagged.
fn image_rows(image: &ImageSummary, flags: &ImageListFlags) -> Vec<Value> {
    let id = &image.id;
    let tags = &image.repo_tags;
    let digests = &image.repo_digests;
    let digest_of = |repository: &str| {
        digests.iter().find_map(|d| d.strip_prefix(repository)?.strip_prefix('@')).unwrap_or("<none>").to_owned()
    };
    let row = |repository: &str, tag: &str| {
        json!({
            "ID": if flags.list.no_trunc { id.clone() } else { humanize::short_id(id) },
            "Repository": repository,
            "Tag": tag,
            "Digest": digest_of(repository),
            "CreatedSince": humanize::format_unix_time_ago(image.created, Utc::now()),
            "CreatedAt": humanize::unix_seconds_to_go_time(image.created),
            "Size": size::format_decimal(image.size as f64),
            "VirtualSize": size::format_decimal_four_digits(image.size as f64),
            "Containers": if image.containers < 0 { "N/A".into() } else { image.containers.to_string() },
            "SharedSize": "N/A", "UniqueSize": "N/A",
        })
    };
    let named: Vec<Value> = tags
        .iter()
        .filter(|t| *t != "<none>:<none>")
        .filter_map(|t| t.rsplit_once(':'))
        .map(|(r, t)| row(r, t))
        .collect();
    if named.is_empty() {
        let repository = digests.first().and_then(|d| d.split_once('@')).map_or("<none>", |(name, _)| name);
        return vec![row(repository, "<none>")];
    }
    named
}

pub(crate) async fn show_history(client: &Client, flags: &HistoryFlags) -> CommandResult {
    check_image_platforms(client, slice::from_ref(&flags.image), &flags.platform).await?;
    let platform = build_query_string(&[("platform", &platform_to_json(&flags.platform))]);
    let entries: Vec<HistoryEntry> =
        client.get_decoded(&format!("/images/{}/history{platform}", encode_path_segment(&flags.image))).await?;
    let now = Utc::now();
    let shorten = |text: String, width| {
        if flags.no_trunc { text } else { humanize::truncate_with_ellipsis(&text.replace(['\t', '\n'], " "), width) }
    };
    let rows = entries.into_iter().map(|entry| {
        let id = entry.id;
        let created = entry.created;
        let size = entry.size as f64;
        json!({
            "ID": if flags.no_trunc || id == "<missing>" { id } else { humanize::short_id(&id) },
            "CreatedSince": humanize::format_unix_time_ago(created, now),
            "CreatedAt": humanize::unix_seconds_to_rfc3339(created),
            "CreatedBy": shorten(entry.created_by, 45),
            "Size": if flags.human { size::format_decimal(size) } else { size.to_string() },
            "Comment": entry.comment,
        })
    });
    let created = if flags.human { ("CreatedSince", "CREATED") } else { ("CreatedAt", "CREATED AT") };
    let columns = [("ID", "IMAGE"), created, ("CreatedBy", "CREATED BY"), ("Size", "SIZE"), ("Comment", "COMMENT")];
    PrintableList { columns: &columns, rows: rows.collect(), id: "ID", formats: list_format_templates::NONE }
        .print(&flags.format, flags.quiet)
}

pub(crate) async fn import(client: &Client, flags: ImportFlags) -> CommandResult {
    let reader = open_file_or_stdin(Some(flags.file.as_str()).filter(|f| *f != "-")).await?;
    let (repository, tag) = match &flags.reference {
        Some(reference) => {
            let last = reference.rsplit('/').next().unwrap_or(reference);
            if last.contains(':') {
                reference.rsplit_once(':').map(|(r, t)| (r.to_owned(), t.to_owned())).unwrap_or_default()
            } else {
                (reference.clone(), String::new())
            }
        }
        None => Default::default(),
    };
    let mut options = build_query_string(&[
        ("fromSrc", "-"),
        ("repo", &repository),
        ("tag", &tag),
        ("message", &flags.message),
        ("platform", &flags.platform),
    ]);
    for change in &flags.change {
        append_query_parameter(&mut options, "changes", change);
    }
    let payload = RequestPayload::Stream { reader, content_type: "application/x-tar" };
    let response = client.send(Method::POST, &format!("/images/create{options}"), &[], payload).await?;
    stream::for_each_json_line(response, |line| {
        stream::fail_if_progress_reports_error(&line)?;
        println!("{}", format_cell(&line["status"]));
        Ok(())
    })
    .await
}

pub(crate) async fn load(client: &Client, flags: &LoadFlags) -> CommandResult {
    let reader = open_file_or_stdin(flags.input.as_deref()).await?;
    let options = build_query_string(&[
        ("quiet", if flags.quiet { "1" } else { "0" }),
        ("platform", &platform_to_json(&flags.platform)),
    ]);
    let payload = RequestPayload::Stream { reader, content_type: "application/x-tar" };
    let response = client.send(Method::POST, &format!("/images/load{options}"), &[], payload).await?;
    let mut progress = pull_push::TransferProgress::new(flags.quiet, false);
    stream::for_each_json_line(response, |line| match line["stream"].as_str() {
        Some(text) => {
            print!("{text}");
            Ok(())
        }
        None => progress.show_message(&line),
    })
    .await
}

async fn open_file_or_stdin(path: Option<&str>) -> anyhow::Result<Box<dyn AsyncRead + Send + Sync + Unpin>> {
    Ok(match path {
        Some(path) => Box::new(tokio::fs::File::open(path).await.with_context(|| format!("open {path}"))?),
        None if crate::terminal::input_is_terminal() => {
            return Err(anyhow!("requested load from stdin, but stdin is empty"));
        }
        None => Box::new(tokio::io::stdin()),
    })
}

pub(crate) async fn save(client: &Client, flags: &SaveFlags) -> CommandResult {
    if flags.output.is_none() && crate::terminal::output_is_terminal() {
        return Err(anyhow!("cowardly refusing to save to a terminal. Use the -o flag or redirect").into());
    }
    check_image_platforms(client, &flags.images, &flags.platform).await?;
    let names: Vec<String> =
        flags.images.iter().map(|name| build_query_string(&[("names", name)]).replacen('?', "", 1)).collect();
    let response = stream::get_streaming_response(client, &format!("/images/get?{}", names.join("&"))).await?;
    match &flags.output {
        None => stream::print_body(response).await,
        Some(path) => stream::save_body_to_file(response, path).await,
    }
}

pub(crate) async fn remove(client: &Client, flags: &RmiFlags) -> CommandResult {
    let one = |on: bool| if on { "1" } else { "" };
    check_image_platforms(client, &flags.images, &flags.platform).await?;
    super::run_for_each_name(&flags.images, |name| async move {
        let options = build_query_string(&[("force", one(flags.force)), ("noprune", one(flags.no_prune))]);
        let removals: Vec<ImageDeleteEntry> =
            match client.delete(&format!("/images/{}{options}", encode_path_segment(name))).await {
                Err(error) if flags.force && error.is_not_found() => {
                    eprintln!("{error}");
                    Vec::new()
                }
                response => decode(&response?)?,
            };
        let mut lines = Vec::new();
        for removal in removals {
            lines.extend(removal.untagged.map(|name| format!("Untagged: {name}")));
            lines.extend(removal.deleted.map(|id| format!("Deleted: {id}")));
        }
        Ok((!lines.is_empty()).then(|| lines.join("\n")))
    })
    .await
}

pub(crate) async fn tag(client: &Client, flags: &TagFlags) -> CommandResult {
    let (repository, tag) = match flags.target.rsplit_once(':') {
        Some((repository, tag)) if !tag.contains('/') => (repository, tag),
        _ => (flags.target.as_str(), ""),
    };
    let options = build_query_string(&[("repo", repository), ("tag", tag)]);
    client.post(&format!("/images/{}/tag{options}", encode_path_segment(&flags.source)), Value::Null).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;

    fn flags(words: &[&str]) -> ImageListFlags {
        let words = ["skep", "images"].iter().chain(words);
        match crate::flags::SkepCli::parse_command_line(words).unwrap().verb {
            crate::flags::TopLevelCommand::Images(flags) => flags,
            _ => panic!("images"),
        }
    }

    #[test]
    fn a_platform_has_a_name_for_each_part() {
        assert_eq!(platform_to_json("linux/arm64/v8"), r#"{"architecture":"arm64","os":"linux","variant":"v8"}"#);
        assert_eq!(platform_to_json("linux"), r#"{"os":"linux"}"#);
    }

    #[test]
    fn an_image_has_a_row_for_each_name() {
        let image = json!({"Id": "sha256:0123456789abcdef", "RepoTags": ["a:1", "127.0.0.1:5000/b:2"], "RepoDigests": ["a@sha256:99"], "Size": 1000, "Created": 1});
        let found = image_rows(&decode_test_json(image), &flags(&[]));
        assert_eq!(found.len(), 2);
        assert_eq!((&found[1]["Repository"], &found[1]["Tag"]), (&json!("127.0.0.1:5000/b"), &json!("2")));
        assert_eq!(found[0]["Digest"], "sha256:99");
        let nameless = json!({"Id": "sha256:0123456789abcdef", "RepoTags": []});
        assert_eq!(image_rows(&decode_test_json(nameless), &flags(&[]))[0]["Repository"], "<none>");
    }
}
