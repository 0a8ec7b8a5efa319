//! `image ls --swarm`: which nodes have which image.

use crate::flags::image::ImageListFlags;
use crate::format::PrintableList;
use crate::table_cell::format_cell;
use crate::{Client, CommandResult, humanize, list_format_templates};
use serde_json::{Value, json};
use skep_api_types::image::ImageCopy;
use skep_units::size;
use std::collections::{BTreeMap, BTreeSet};

pub(super) async fn list_swarm_images(client: &Client, flags: &ImageListFlags) -> CommandResult {
    let copies: Vec<ImageCopy> = client.get_decoded("/skep/images").await?;
    let mut images: BTreeMap<&str, Vec<&ImageCopy>> = BTreeMap::new();
    for copy in &copies {
        images.entry(&copy.id).or_default().push(copy);
    }
    let mut rows: Vec<Value> = images.iter().flat_map(|(id, copies)| image_rows(id, copies, flags)).collect();
    rows.sort_by_key(|row| (row["Repository"] == "<none>", format_cell(&row["Repository"]), format_cell(&row["Tag"])));
    let columns = [
        ("Repository", "REPOSITORY"),
        ("Tag", "TAG"),
        ("ID", "IMAGE ID"),
        ("Size", "SIZE"),
        ("Nodes", "NODES"),
        ("Services", "SERVICES"),
    ];
    PrintableList { columns: &columns, rows, id: "ID", formats: list_format_templates::NONE }
        .print(&flags.list.format, flags.list.quiet)
}

/// Builds a row for each tag that the image has on any node. An untagged image is shown if a service uses it.
fn image_rows(id: &str, copies: &[&ImageCopy], flags: &ImageListFlags) -> Vec<Value> {
    let names: BTreeSet<String> = copies.iter().flat_map(|copy| copy.names.clone()).collect();
    let services: BTreeSet<String> = copies.iter().flat_map(|copy| copy.services.clone()).collect();
    let nodes: BTreeSet<String> = copies.iter().map(|copy| copy.node.clone()).collect();
    let mut tags: Vec<(&str, &str)> =
        names.iter().filter(|name| !name.contains('@')).filter_map(|name| name.rsplit_once(':')).collect();
    if tags.is_empty() && (flags.all || !names.is_empty() || !services.is_empty()) {
        tags.push((names.first().and_then(|name| name.split('@').next()).unwrap_or("<none>"), "<none>"));
    }
    tags.retain(|(name, tag)| {
        flags.repository.as_ref().is_none_or(|wanted| wanted == name || *wanted == format!("{name}:{tag}"))
    });
    let joined = |set: &BTreeSet<String>| set.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
    let row = |(repository, tag): (&str, &str)| {
        json!({
            "Repository": repository, "Tag": tag, "ID": if flags.list.no_trunc { id.to_owned() } else { humanize::short_id(id) },
            "Size": size::format_decimal(copies[0].size), "Nodes": joined(&nodes), "Services": joined(&services),
        })
    };
    tags.into_iter().map(row).collect()
}
