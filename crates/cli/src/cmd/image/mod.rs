//! The `image` subcommands.

mod swarm;

use super::inspect::{IMAGE, inspect_with_query};
use super::platform::{check_platform, platform};
use super::registry;
use crate::cell::text;
use crate::client::{Payload, add_parameter, encode_filters, encode_segment, query};
use crate::flags::image::{History, Image, Images, Import, Load, Rmi, Save, Tag};
use crate::format::Listing;
use crate::response::decode;
use crate::{Client, Outcome, humanize, raw_format, stream};
use anyhow::{Context, anyhow};
use chrono::Utc;
use hyper::Method;
use serde_json::{Value, json};
use skep_api_types::image::{HistoryEntry, ImageSummary, Removal};
use skep_units::size;
use std::slice;
use tokio::io::AsyncRead;

pub(crate) async fn dispatch(client: &Client, verb: Image) -> Outcome {
    match verb {
        Image::Build(flags) => super::build::build(client, *flags).await,
        Image::History(flags) => history(client, &flags).await,
        Image::Import(flags) => import(client, flags).await,
        Image::Inspect(flags) => {
            let platform = query(&[("platform", &platform(&flags.platform))]);
            inspect_with_query(client, &flags.inspect, &IMAGE, platform.trim_start_matches('?')).await
        }
        Image::Load(flags) => load(client, &flags).await,
        Image::Ls(flags) => list(client, &flags).await,
        Image::Prune(flags) => {
            let warning = if flags.all {
                "This will remove all images without at least one container associated to them."
            } else {
                "This will remove all dangling images."
            };
            super::system::prune_kind(client, "images", &flags, warning).await
        }
        Image::Pull(flags) => registry::pull(client, &flags).await,
        Image::Push(flags) => registry::push(client, &flags).await,
        Image::Rm(flags) => remove(client, &flags).await,
        Image::Save(flags) => save(client, &flags).await,
        Image::Tag(flags) => tag(client, &flags).await,
    }
}

pub(crate) async fn list(client: &Client, flags: &Images) -> Outcome {
    if flags.tree {
        return Err(anyhow!("--tree is not supported: an image here is for one platform").into());
    }
    if flags.swarm {
        return swarm::list(client, flags).await;
    }
    let mut given = flags.list.filter.clone();
    given.extend(flags.repository.iter().map(|name| format!("reference={name}")));
    let options = query(&[("all", if flags.all { "1" } else { "" }), ("filters", &encode_filters(&given)?)]);
    let images: Vec<ImageSummary> = client.get_as(&format!("/images/json{options}")).await?;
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
    let formats = if flags.digests { raw_format::IMAGES_WITH_DIGEST } else { raw_format::IMAGES };
    Listing { columns: &columns, rows, id: "ID", formats }.print(&flags.list.format, flags.list.quiet)
}

/// Builds one row per tag of an image, or a single `<none>` row if it is untagged.
fn image_rows(image: &ImageSummary, flags: &Images) -> Vec<Value> {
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
            "CreatedAt": humanize::go_time_of_seconds(image.created),
            "Size": size::format_decimal(image.size as f64),
            "VirtualSize": size::format_precise(image.size as f64),
            "Containers": "N/A", "SharedSize": "N/A", "UniqueSize": "N/A",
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

pub(crate) async fn history(client: &Client, flags: &History) -> Outcome {
    check_platform(client, slice::from_ref(&flags.image), &flags.platform).await?;
    let platform = query(&[("platform", &platform(&flags.platform))]);
    let entries: Vec<HistoryEntry> =
        client.get_as(&format!("/images/{}/history{platform}", encode_segment(&flags.image))).await?;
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
            "CreatedAt": humanize::rfc3339_of_seconds(created),
            "CreatedBy": shorten(entry.created_by, 45),
            "Size": if flags.human { size::format_decimal(size) } else { size.to_string() },
            "Comment": entry.comment,
        })
    });
    let created = if flags.human { ("CreatedSince", "CREATED") } else { ("CreatedAt", "CREATED AT") };
    let columns = [("ID", "IMAGE"), created, ("CreatedBy", "CREATED BY"), ("Size", "SIZE"), ("Comment", "COMMENT")];
    Listing { columns: &columns, rows: rows.collect(), id: "ID", formats: raw_format::NONE }
        .print(&flags.format, flags.quiet)
}

pub(crate) async fn import(client: &Client, flags: Import) -> Outcome {
    let reader = open_input(Some(flags.file.as_str()).filter(|f| *f != "-")).await?;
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
    let mut options = query(&[
        ("fromSrc", "-"),
        ("repo", &repository),
        ("tag", &tag),
        ("message", &flags.message),
        ("platform", &flags.platform),
    ]);
    for change in &flags.change {
        add_parameter(&mut options, "changes", change);
    }
    let payload = Payload::Stream { reader, content_type: "application/x-tar" };
    let response = client.send(Method::POST, &format!("/images/create{options}"), &[], payload).await?;
    stream::for_each_json_line(response, |line| {
        stream::check_progress_error(&line)?;
        println!("{}", text(&line["status"]));
        Ok(())
    })
    .await
}

pub(crate) async fn load(client: &Client, flags: &Load) -> Outcome {
    let reader = open_input(flags.input.as_deref()).await?;
    let options = query(&[("quiet", if flags.quiet { "1" } else { "0" }), ("platform", &platform(&flags.platform))]);
    let payload = Payload::Stream { reader, content_type: "application/x-tar" };
    let response = client.send(Method::POST, &format!("/images/load{options}"), &[], payload).await?;
    let mut progress = registry::Progress::new(flags.quiet, false);
    stream::for_each_json_line(response, |line| match line["stream"].as_str() {
        Some(text) => {
            print!("{text}");
            Ok(())
        }
        None => progress.show(&line),
    })
    .await
}

async fn open_input(path: Option<&str>) -> anyhow::Result<Box<dyn AsyncRead + Send + Sync + Unpin>> {
    Ok(match path {
        Some(path) => Box::new(tokio::fs::File::open(path).await.with_context(|| format!("open {path}"))?),
        None if crate::terminal::input_is_terminal() => {
            return Err(anyhow!("requested load from stdin, but stdin is empty"));
        }
        None => Box::new(tokio::io::stdin()),
    })
}

pub(crate) async fn save(client: &Client, flags: &Save) -> Outcome {
    if flags.output.is_none() && crate::terminal::output_is_terminal() {
        return Err(anyhow!("cowardly refusing to save to a terminal. Use the -o flag or redirect").into());
    }
    check_platform(client, &flags.images, &flags.platform).await?;
    let names: Vec<String> = flags.images.iter().map(|name| query(&[("names", name)]).replacen('?', "", 1)).collect();
    let response = stream::get_stream(client, &format!("/images/get?{}", names.join("&"))).await?;
    match &flags.output {
        None => stream::print_body(response).await,
        Some(path) => stream::save(response, path).await,
    }
}

pub(crate) async fn remove(client: &Client, flags: &Rmi) -> Outcome {
    let one = |on: bool| if on { "1" } else { "" };
    check_platform(client, &flags.images, &flags.platform).await?;
    super::for_each(&flags.images, |name| async move {
        let options = query(&[("force", one(flags.force)), ("noprune", one(flags.no_prune))]);
        let removals: Vec<Removal> =
            decode(&client.delete(&format!("/images/{}{options}", encode_segment(name))).await?)?;
        let mut lines = Vec::new();
        for removal in removals {
            lines.extend(removal.untagged.map(|name| format!("Untagged: {name}")));
            lines.extend(removal.deleted.map(|id| format!("Deleted: {id}")));
        }
        Ok((!lines.is_empty()).then(|| lines.join("\n")))
    })
    .await
}

pub(crate) async fn tag(client: &Client, flags: &Tag) -> Outcome {
    let (repository, tag) = match flags.target.rsplit_once(':') {
        Some((repository, tag)) if !tag.contains('/') => (repository, tag),
        _ => (flags.target.as_str(), ""),
    };
    let options = query(&[("repo", repository), ("tag", tag)]);
    client.post(&format!("/images/{}/tag{options}", encode_segment(&flags.source)), Value::Null).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::typed;

    fn flags(words: &[&str]) -> Images {
        let words = ["skep", "images"].iter().chain(words);
        match crate::flags::Skep::read(words).unwrap().verb {
            crate::flags::Verb::Images(flags) => flags,
            _ => panic!("images"),
        }
    }

    #[test]
    fn a_platform_has_a_name_for_each_part() {
        assert_eq!(platform("linux/arm64/v8"), r#"{"architecture":"arm64","os":"linux","variant":"v8"}"#);
        assert_eq!(platform("linux"), r#"{"os":"linux"}"#);
    }

    #[test]
    fn an_image_has_a_row_for_each_name() {
        let image = json!({"Id": "sha256:0123456789abcdef", "RepoTags": ["a:1", "127.0.0.1:5000/b:2"], "RepoDigests": ["a@sha256:99"], "Size": 1000, "Created": 1});
        let found = image_rows(&typed(image), &flags(&[]));
        assert_eq!(found.len(), 2);
        assert_eq!((&found[1]["Repository"], &found[1]["Tag"]), (&json!("127.0.0.1:5000/b"), &json!("2")));
        assert_eq!(found[0]["Digest"], "sha256:99");
        let nameless = json!({"Id": "sha256:0123456789abcdef", "RepoTags": []});
        assert_eq!(image_rows(&typed(nameless), &flags(&[]))[0]["Repository"], "<none>");
    }
}
