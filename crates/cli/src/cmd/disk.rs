//! `system df`: shows disk usage and how much of it is reclaimable.

use crate::cell::text;
use crate::flags::system::Df;
use crate::format::{Listing, table};
use crate::{Client, Outcome, humanize, raw_format};
use anyhow::anyhow;
use chrono::Utc;
use serde_json::{Value, json};
use skep_units::size;

const COLUMNS: [(&str, &str); 5] =
    [("Type", "TYPE"), ("TotalCount", "TOTAL"), ("Active", "ACTIVE"), ("Size", "SIZE"), ("Reclaimable", "RECLAIMABLE")];

pub(crate) async fn usage(client: &Client, flags: &Df) -> Outcome {
    if flags.verbose && !flags.format.is_empty() {
        return Err(anyhow!("--verbose has tables of its own: leave --format out").into());
    }
    let usage = client.get("/system/df").await?;
    if flags.verbose {
        print!("{}", format_details(&usage));
        return Ok(());
    }
    Listing { columns: &COLUMNS, rows: summary_rows(&usage), id: "Type", formats: raw_format::DISK }
        .print(&flags.format, false)
}

/// Renders the verbose output, with one table per object type.
fn format_details(usage: &Value) -> String {
    let size = |value: &Value| {
        value.as_f64().filter(|size| *size >= 0.0).map_or_else(|| "N/A".to_owned(), size::format_decimal)
    };
    let ago = |value: &Value| humanize::format_unix_time_ago(value.as_i64().unwrap_or(0), Utc::now());
    let part = |title: &str, headers: &[&str], list: &str, row: &dyn Fn(&Value) -> Vec<String>| {
        let headers: Vec<String> = headers.iter().map(|&header| header.to_owned()).collect();
        let rows: Vec<Vec<String>> = usage[list].as_array().into_iter().flatten().map(row).collect();
        format!("{title} space usage:\n\n{}\n", table(&headers, &rows))
    };
    let images = part(
        "Images",
        &["REPOSITORY", "TAG", "IMAGE ID", "CREATED", "SIZE", "SHARED SIZE", "UNIQUE SIZE", "CONTAINERS"],
        "Images",
        &|image| {
            let name = text(&image["RepoTags"][0]);
            let (repository, tag) = name.rsplit_once(':').unwrap_or(("<none>", "<none>"));
            let whole = &image["Size"];
            let shared = &image["SharedSize"];
            let unique = whole.as_f64().unwrap_or(0.0) - shared.as_f64().unwrap_or(0.0).max(0.0);
            let id = humanize::short_id(&text(&image["Id"]));
            let sizes = [size(whole), size(shared), size::format_precise(unique), image["Containers"].to_string()];
            [repository.to_owned(), tag.to_owned(), id, ago(&image["Created"])].into_iter().chain(sizes).collect()
        },
    );
    let containers = part(
        "Containers",
        &["CONTAINER ID", "IMAGE", "SIZE", "CREATED", "STATUS", "NAMES"],
        "Containers",
        &|container| {
            let name = text(&container["Names"][0]).trim_start_matches('/').to_owned();
            let written = size::format_decimal(container["SizeRw"].as_f64().unwrap_or(0.0));
            let id = humanize::short_id(&text(&container["Id"]));
            let created = ago(&container["Created"]);
            vec![id, text(&container["Image"]), written, created, text(&container["Status"]), name]
        },
    );
    let volumes = part("Local Volumes", &["VOLUME NAME", "LINKS", "SIZE"], "Volumes", &|volume| {
        let used = &volume["UsageData"];
        vec![text(&volume["Name"]), used["RefCount"].to_string(), size(&used["Size"])]
    });
    let cache = part("Build cache", &["CACHE ID", "SIZE", "USAGE"], "BuildCache", &|entry| {
        vec![humanize::short_id(&text(&entry["ID"])), size(&entry["Size"]), text(&entry["UsageCount"])]
    });
    [images, containers, volumes, cache].concat()
}

/// Builds the summary rows. Unknown sizes are negative and count as zero.
fn summary_rows(usage: &Value) -> Vec<Value> {
    let list = |name: &str| usage[name].as_array().map_or(&[][..], Vec::as_slice);
    let size = |value: &Value| value.as_f64().filter(|size| *size > 0.0).unwrap_or(0.0);
    let used = |image: &Value| image["Containers"].as_i64().unwrap_or(0) > 0;
    let layers = size(&usage["LayersSize"]);
    // Layers shared with other images are not freed by removing one image.
    let needed =
        sum_sizes(list("Images").iter().filter(|i| used(i)).map(|i| size(&i["Size"]) - size(&i["SharedSize"])));
    let runs = |container: &Value| matches!(container["State"].as_str(), Some("running" | "paused" | "restarting"));
    let written = |wanted: bool| -> f64 {
        sum_sizes(list("Containers").iter().filter(|c| wanted || !runs(c)).map(|c| size(&c["SizeRw"])))
    };
    let mounted = |volume: &Value| volume["UsageData"]["RefCount"].as_i64().unwrap_or(0) > 0;
    let stored = |wanted: bool| -> f64 {
        sum_sizes(list("Volumes").iter().filter(|v| wanted || !mounted(v)).map(|v| size(&v["UsageData"]["Size"])))
    };
    let cached = |wanted: bool| -> f64 {
        sum_sizes(list("BuildCache").iter().filter(|c| wanted || c["InUse"] != true).map(|c| size(&c["Size"])))
    };
    let row = |kind: &str, list: &[Value], active: usize, size: f64, free: f64| {
        let share = if size > 0.0 && kind != "Build Cache" {
            format!(" ({}%)", (free * 100.0 / size) as i64)
        } else {
            String::new()
        };
        json!({"Type": kind, "TotalCount": list.len().to_string(), "Active": active.to_string(),
            "Size": size::format_precise(size), "Reclaimable": format!("{}{share}", size::format_precise(free))})
    };
    let count = |name: &str, active: &dyn Fn(&Value) -> bool| list(name).iter().filter(|object| active(object)).count();
    vec![
        row("Images", list("Images"), count("Images", &used), layers, (layers - needed).max(0.0)),
        row("Containers", list("Containers"), count("Containers", &runs), written(true), written(false)),
        row("Local Volumes", list("Volumes"), count("Volumes", &mounted), stored(true), stored(false)),
        row(
            "Build Cache",
            list("BuildCache"),
            count("BuildCache", &|c| c["InUse"] == true),
            cached(true),
            cached(false),
        ),
    ]
}

/// Sums sizes starting from positive zero. `Iterator::sum` returns `-0.0` for no items, which would be printed.
fn sum_sizes(sizes: impl Iterator<Item = f64>) -> f64 {
    sizes.fold(0.0, |sum, size| sum + size)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn details_show_what_each_object_takes() {
        let usage = json!({
            "Images": [{"Id": "sha256:0123456789abcdef", "RepoTags": ["127.0.0.1:5000/a:1"], "Size": 400, "SharedSize": 100, "Containers": 1}],
            "Volumes": [{"Name": "data", "UsageData": {"RefCount": 2, "Size": -1}}],
        });
        let shown = format_details(&usage);
        let words = |start: &str| {
            let line = shown.lines().find(|line| line.starts_with(start)).unwrap_or_default();
            line.split_whitespace().map(str::to_owned).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(words("127.0.0.1:5000/a"), "127.0.0.1:5000/a 1 0123456789ab N/A 400B 100B 300B 1");
        assert_eq!(words("data"), "data 2 N/A");
        assert!(shown.contains("Containers space usage:"), "{shown}");
    }

    #[test]
    fn what_is_unused_could_be_freed() {
        let usage = json!({
            "LayersSize": 1000,
            "Images": [{"Size": 400, "SharedSize": 100, "Containers": 1}, {"Size": 700, "SharedSize": 100, "Containers": 0}],
            "Containers": [{"State": "running", "SizeRw": 10}, {"State": "exited", "SizeRw": 30}],
            "Volumes": [{"UsageData": {"RefCount": 0, "Size": 5}}, {"UsageData": {"RefCount": 1, "Size": -1}}],
            "BuildCache": [],
        });
        let shown: Vec<String> = summary_rows(&usage)
            .iter()
            .map(|row| {
                format!("{} {} {} {}", row["TotalCount"], row["Active"], row["Size"], row["Reclaimable"])
                    .replace('"', "")
            })
            .collect();
        assert_eq!(shown, ["2 1 1kB 700B (70%)", "2 1 40B 30B (75%)", "2 1 5B 5B (100%)", "0 0 0B 0B"]);
    }
}
