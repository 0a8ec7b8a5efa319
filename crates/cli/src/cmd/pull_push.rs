//! `pull` and `push`, with progress bars.

use crate::client::{RequestPayload, build_query_string, encode_filters, encode_path_segment};
use crate::docker_config::{DockerConfig, normalize_registry_address};
use crate::flags::image::{PullFlags, PushFlags, SearchFlags};
use crate::format::PrintableList;
use crate::table_cell::format_cell;
use crate::{Client, CommandResult, humanize, list_format_templates, stream, terminal};
use anyhow::anyhow;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE;
use hyper::Method;
use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde_json::{Value, json};
use std::collections::HashMap;

pub(crate) async fn pull(client: &Client, flags: &PullFlags) -> CommandResult {
    if flags.all_tags && flags.image.rsplit('/').next().is_some_and(|last| last.contains(':')) {
        return Err(anyhow!("tag can't be used with --all-tags/-a").into());
    }
    let image = if flags.all_tags { flags.image.clone() } else { with_default_tag(&flags.image) };
    if image != flags.image && !flags.quiet {
        println!("Using default tag: latest");
    }
    pull_image(client, &image, &flags.platform, flags.quiet, false).await?;
    println!("{}", canonical_image_name(&image));
    Ok(())
}

/// Pulls an image for `run`. Progress goes to stderr, because stdout belongs to the container.
pub(crate) async fn pull_with_stderr_progress(
    client: &Client,
    image: &str,
    platform: &str,
    quiet: bool,
) -> CommandResult {
    pull_image(client, &with_default_tag(image), platform, quiet, true).await
}

async fn pull_image(client: &Client, image: &str, platform: &str, quiet: bool, to_stderr: bool) -> CommandResult {
    let (name, tag) = split_tag(image);
    let path =
        format!("/images/create{}", build_query_string(&[("fromImage", name), ("tag", tag), ("platform", platform)]));
    let response = client.send(Method::POST, &path, &auth_header(image), RequestPayload::Empty).await?;
    let mut progress = TransferProgress::new(quiet, to_stderr);
    stream::for_each_json_line(response, |line| progress.show_message(&line)).await
}

pub(crate) async fn push(client: &Client, flags: &PushFlags) -> CommandResult {
    if flags.all_tags && !split_tag(&flags.image).1.is_empty() {
        return Err(anyhow!("tag can't be used with --all-tags/-a").into());
    }
    let image = if flags.all_tags { flags.image.clone() } else { with_default_tag(&flags.image) };
    if image != flags.image && !flags.quiet {
        println!("Using default tag: latest");
    }
    super::image_platform::check_image_platforms(client, std::slice::from_ref(&image), &flags.platform).await?;
    push_images(client, &image, &[], flags.quiet).await?;
    if flags.quiet {
        println!("{}", canonical_image_name(&image));
    }
    Ok(())
}

/// Pushes the reference `image`, or all tags of its repository if it has no tag. If `images` lists per-platform images,
/// they are pushed together as one multi-platform image under that tag. Returns the digest of the last manifest.
pub(super) async fn push_images(
    client: &Client,
    image: &str,
    images: &[String],
    quiet: bool,
) -> CommandResult<Option<String>> {
    let (name, tag) = split_tag(image);
    let name = name.split('/').map(encode_path_segment).collect::<Vec<_>>().join("/");
    let path = format!("/images/{name}/push{}", build_query_string(&[("tag", tag), ("images", &images.join(","))]));
    // Docker requires the header even for anonymous pushes.
    let auth = encoded_registry_credentials(image).unwrap_or_else(|| URL_SAFE.encode("{}"));
    let response = client.send(Method::POST, &path, &[("X-Registry-Auth", auth)], RequestPayload::Empty).await?;
    let mut progress = TransferProgress::new(quiet, false);
    let mut digest = None;
    stream::for_each_json_line(response, |line| {
        if let Some(pushed) = line["aux"]["Digest"].as_str() {
            digest = Some(pushed.to_owned());
        }
        progress.show_message(&line)
    })
    .await?;
    Ok(digest)
}

/// `skep search`: asks the daemon to search a registry for images. A skep daemon rejects the request, because
/// registries have no common search API.
pub(crate) async fn search(client: &Client, flags: &SearchFlags) -> CommandResult {
    let limit = flags.limit.to_string();
    let options =
        build_query_string(&[("term", &flags.term), ("limit", &limit), ("filters", &encode_filters(&flags.filter)?)]);
    let found = client.get(&format!("/images/search{options}")).await?;
    let mark = |flag: &Value| if *flag == true { "[OK]" } else { "" };
    let row = |image: &Value| {
        let description = format_cell(&image["description"]).replace(['\n', '\r'], " ");
        json!({
            "Name": image["name"], "StarCount": format_cell(&image["star_count"]), "IsOfficial": mark(&image["is_official"]),
            "IsAutomated": mark(&image["is_automated"]),
            "Description": if flags.no_trunc { description } else { humanize::truncate_with_ellipsis(&description, 45) },
        })
    };
    let rows = found.as_array().into_iter().flatten().map(row).collect();
    let columns =
        [("Name", "NAME"), ("Description", "DESCRIPTION"), ("StarCount", "STARS"), ("IsOfficial", "OFFICIAL")];
    PrintableList { columns: &columns, rows, id: "Name", formats: list_format_templates::NONE }
        .print(&flags.format, false)
}

/// Adds `:latest` to an image name that has neither a tag nor a digest.
pub(crate) fn with_default_tag(image: &str) -> String {
    let last = image.rsplit('/').next().unwrap_or(image);
    if image.contains('@') || last.contains(':') { image.to_owned() } else { format!("{image}:latest") }
}

fn split_tag(image: &str) -> (&str, &str) {
    if let Some((name, digest)) = image.split_once('@') {
        return (name, digest);
    }
    match image.rsplit_once(':') {
        Some((name, tag)) if !tag.contains('/') => (name, tag),
        _ => (image, ""),
    }
}

/// Returns the fully qualified image name, such as `docker.io/library/busybox:latest`.
fn canonical_image_name(image: &str) -> String {
    match skep_model::image::ImageReference::parse(image) {
        Ok(reference) if reference.registry == "docker.io" => {
            format!("docker.io/{}", reference_without_registry(&reference))
        }
        _ => image.to_owned(),
    }
}

fn reference_without_registry(reference: &skep_model::image::ImageReference) -> String {
    let tag = reference.tag.as_ref().map(|t| format!(":{t}")).unwrap_or_default();
    let digest = reference.digest.as_ref().map(|d| format!("@{d}")).unwrap_or_default();
    format!("{}{tag}{digest}", reference.repository)
}

/// Returns the `X-Registry-Auth` header for an image, if credentials for its registry are stored.
pub(crate) fn auth_header(image: &str) -> Vec<(&'static str, String)> {
    encoded_registry_credentials(image).into_iter().map(|auth| ("X-Registry-Auth", auth)).collect()
}

/// Returns the stored credentials for the image's registry, encoded for `X-Registry-Auth`.
pub(crate) fn encoded_registry_credentials(image: &str) -> Option<String> {
    if super::local_files::is_confined() {
        return None;
    }
    let reference = skep_model::image::ImageReference::parse(image).ok()?;
    let mut auth = DockerConfig::read_or_default_with_warning().credentials(&reference.registry)?;
    auth["serveraddress"] = normalize_registry_address(&reference.registry).into();
    Some(URL_SAFE.encode(auth.to_string()))
}

/// Displays pull and push progress: bars on a terminal, otherwise one line per status change.
pub(crate) struct TransferProgress {
    quiet: bool,
    to_stderr: bool,
    bars: Option<MultiProgress>,
    by_id: HashMap<String, ProgressBar>,
}

impl TransferProgress {
    pub(crate) fn new(quiet: bool, to_stderr: bool) -> Self {
        let live = !quiet && terminal::output_is_terminal();
        let target = if to_stderr { ProgressDrawTarget::stderr() } else { ProgressDrawTarget::stdout() };
        Self { quiet, to_stderr, bars: live.then(|| MultiProgress::with_draw_target(target)), by_id: HashMap::new() }
    }

    /// Displays one progress message.
    ///
    /// # Errors
    /// The message reports an error.
    pub(crate) fn show_message(&mut self, line: &Value) -> CommandResult {
        stream::fail_if_progress_reports_error(line)?;
        if self.quiet {
            return Ok(());
        }
        let status = line["status"].as_str().unwrap_or_default();
        let detail = &line["progressDetail"];
        match (line["id"].as_str(), &self.bars) {
            (Some(id), Some(bars)) if !status.starts_with("Pulling from") => {
                let bar = self.by_id.entry(id.to_owned()).or_insert_with(|| bars.add(new_progress_bar(id)));
                let total = detail["total"].as_u64().unwrap_or(0);
                bar.set_style(progress_style(total > 0));
                bar.set_length(total);
                bar.set_position(detail["current"].as_u64().unwrap_or(0));
                bar.set_message(status.to_owned());
            }
            (Some(id), _) if detail["total"].as_u64().unwrap_or(0) == 0 => self.print_line(&format!("{id}: {status}")),
            (Some(_), _) => {}
            (None, _) => self.print_line(status),
        }
        Ok(())
    }

    fn print_line(&self, text: &str) {
        match &self.bars {
            Some(bars) => {
                // As with `eprintln!`, a failed write to the terminal cannot be reported.
                let _ = bars.println(text);
            }
            None if self.to_stderr => eprintln!("{text}"),
            None => println!("{text}"),
        }
    }
}

impl Drop for TransferProgress {
    fn drop(&mut self) {
        for bar in self.by_id.values() {
            bar.abandon();
        }
    }
}

fn new_progress_bar(id: &str) -> ProgressBar {
    let bar = ProgressBar::no_length();
    bar.set_prefix(id.to_owned());
    bar
}

fn progress_style(with_bar: bool) -> ProgressStyle {
    let template =
        if with_bar { "{prefix}: {msg} [{bar:50}] {decimal_bytes}/{decimal_total_bytes}" } else { "{prefix}: {msg}" };
    ProgressStyle::with_template(template)
        .map_or_else(|_| ProgressStyle::default_bar(), |style| style.progress_chars("=> "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_are_added_and_split() {
        assert_eq!(with_default_tag("busybox"), "busybox:latest");
        assert_eq!(with_default_tag("127.0.0.1:5000/a"), "127.0.0.1:5000/a:latest");
        assert_eq!(with_default_tag("a:1"), "a:1");
        assert_eq!(split_tag("127.0.0.1:5000/a:1"), ("127.0.0.1:5000/a", "1"));
        assert_eq!(split_tag("127.0.0.1:5000/a"), ("127.0.0.1:5000/a", ""));
        assert_eq!(canonical_image_name("busybox:1"), "docker.io/library/busybox:1");
        assert_eq!(canonical_image_name("quay.io/a/b:1"), "quay.io/a/b:1");
    }
}
