//! `system df`: shows disk usage and how much of it is reclaimable.

use crate::flags::system::DiskUsageFlags;
use crate::format::{PrintableList, render_table};
use crate::{Client, CommandResult, humanize, list_format_templates};
use anyhow::anyhow;
use chrono::Utc;
use serde_json::{Value, json};
use skep_api_types::container::ContainerSummary;
use skep_api_types::disk::{DISK_PATH, DiskReport};
use skep_api_types::image::ImageSummary;
use skep_api_types::system::{BuildCacheRecord, DiskUsage};
use skep_api_types::volume::{Volume, VolumeUsageData};
use skep_units::size;

const COLUMNS: [(&str, &str); 5] =
    [("Type", "TYPE"), ("TotalCount", "TOTAL"), ("Active", "ACTIVE"), ("Size", "SIZE"), ("Reclaimable", "RECLAIMABLE")];

pub(crate) async fn show_disk_usage(client: &Client, flags: &DiskUsageFlags) -> CommandResult {
    if flags.verbose && !flags.format.is_empty() {
        return Err(anyhow!("--verbose has tables of its own: leave --format out").into());
    }
    let usage: DiskUsage = client.get_decoded("/system/df").await?;
    // Scripts get Docker's rows. Docker, and skep before 0.5, have no such endpoint.
    let report: Option<DiskReport> =
        if flags.format.is_empty() { client.get_decoded(DISK_PATH).await.ok() } else { None };
    if flags.verbose {
        print!("{}", format_verbose_usage(&usage));
        if let Some(report) = &report {
            let rows = report.logs.iter().map(|log| vec![log.name.clone(), format_size(log.size)]);
            print!("{}", format_section("Logs", &["CONTAINER", "SIZE"], rows));
        }
        return Ok(());
    }
    let mut rows = summary_rows(&usage);
    if let Some(report) = &report {
        let logs = report.logs.iter().map(|log| (log.is_running, log.size));
        rows.push(DiskUsageTotals::from_objects(logs).to_table_row("Logs"));
    }
    PrintableList { columns: &COLUMNS, rows, id: "Type", formats: list_format_templates::DISK }
        .print(&flags.format, false)?;
    if let Some(report) = &report {
        println!("\nLargest users of the disk:\n  {}", report.largest.join("\n  "));
    }
    Ok(())
}

/// Renders the verbose output, with one table per object type.
fn format_verbose_usage(usage: &DiskUsage) -> String {
    let image_headers =
        ["REPOSITORY", "TAG", "IMAGE ID", "CREATED", "SIZE", "SHARED SIZE", "UNIQUE SIZE", "CONTAINERS"];
    let container_headers = ["CONTAINER ID", "IMAGE", "SIZE", "CREATED", "STATUS", "NAMES"];
    [
        format_section("Images", &image_headers, usage.images.iter().map(image_table_row)),
        format_section("Containers", &container_headers, usage.containers.iter().map(container_table_row)),
        format_section("Local Volumes", &["VOLUME NAME", "LINKS", "SIZE"], usage.volumes.iter().map(volume_table_row)),
        format_section(
            "Build cache",
            &["CACHE ID", "SIZE", "USAGE"],
            usage.build_cache.iter().map(build_cache_table_row),
        ),
    ]
    .concat()
}

fn format_section(title: &str, headers: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    let headers: Vec<String> = headers.iter().map(|&header| header.to_owned()).collect();
    format!("{title} space usage:\n\n{}\n", render_table(&headers, &rows.collect::<Vec<_>>()))
}

fn image_table_row(image: &ImageSummary) -> Vec<String> {
    let (repository, tag) =
        image.repo_tags.first().and_then(|name| name.rsplit_once(':')).unwrap_or(("<none>", "<none>"));
    let unique = image.size - image.shared_size.max(0);
    vec![
        repository.to_owned(),
        tag.to_owned(),
        humanize::short_id(&image.id),
        humanize::format_unix_time_ago(image.created, Utc::now()),
        format_size(image.size),
        format_size(image.shared_size),
        size::format_decimal_four_digits(unique as f64),
        image.containers.to_string(),
    ]
}

fn container_table_row(container: &ContainerSummary) -> Vec<String> {
    vec![
        humanize::short_id(&container.id),
        container.image.clone(),
        size::format_decimal(container.size_rw as f64),
        humanize::format_unix_time_ago(container.created, Utc::now()),
        container.status.clone(),
        container.name().to_owned(),
    ]
}

fn volume_table_row(volume: &Volume) -> Vec<String> {
    let usage = volume_usage(volume);
    vec![volume.name.clone(), usage.ref_count.to_string(), format_size(usage.size)]
}

fn build_cache_table_row(record: &BuildCacheRecord) -> Vec<String> {
    vec![humanize::short_id(&record.id), format_size(record.size), record.usage_count.to_string()]
}

fn volume_usage(volume: &Volume) -> VolumeUsageData {
    volume.usage_data.clone().unwrap_or(VolumeUsageData { ref_count: 0, size: -1 })
}

/// Formats a size in bytes, which is negative if it is unknown.
fn format_size(bytes: i64) -> String {
    if bytes < 0 { "N/A".to_owned() } else { size::format_decimal(bytes as f64) }
}

/// The totals of one object type. Unknown sizes count as zero.
#[derive(Default)]
struct DiskUsageTotals {
    count: usize,
    active: usize,
    bytes: i64,
    reclaimable_bytes: i64,
}

impl DiskUsageTotals {
    /// Computes the totals from one `(is in use, size in bytes)` pair per object.
    fn from_objects(objects: impl Iterator<Item = (bool, i64)>) -> Self {
        let mut totals = Self::default();
        for (is_active, bytes) in objects {
            totals.count += 1;
            totals.bytes += bytes.max(0);
            if is_active {
                totals.active += 1;
            } else {
                totals.reclaimable_bytes += bytes.max(0);
            }
        }
        totals
    }

    fn from_images(usage: &DiskUsage) -> Self {
        let used = || usage.images.iter().filter(|image| image.containers > 0);
        // Layers shared with other images are not freed by removing one image.
        let needed: i64 = used().map(|image| image.size.max(0) - image.shared_size.max(0)).sum();
        let bytes = usage.layers_size.max(0);
        Self { count: usage.images.len(), active: used().count(), bytes, reclaimable_bytes: (bytes - needed).max(0) }
    }

    fn to_table_row(&self, kind: &str) -> Value {
        let bytes = self.bytes as f64;
        let free = self.reclaimable_bytes as f64;
        let mut reclaimable = size::format_decimal_four_digits(free);
        if bytes > 0.0 && kind != "Build Cache" {
            reclaimable.push_str(&format!(" ({}%)", (free * 100.0 / bytes) as i64));
        }
        json!({
            "Type": kind, "TotalCount": self.count.to_string(), "Active": self.active.to_string(),
            "Size": size::format_decimal_four_digits(bytes), "Reclaimable": reclaimable,
        })
    }
}

fn summary_rows(usage: &DiskUsage) -> Vec<Value> {
    let is_running =
        |container: &ContainerSummary| matches!(container.state.as_str(), "running" | "paused" | "restarting");
    let containers = usage.containers.iter().map(|container| (is_running(container), container.size_rw));
    let volumes = usage.volumes.iter().map(volume_usage).map(|usage| (usage.ref_count > 0, usage.size));
    let build_cache = usage.build_cache.iter().map(|record| (record.in_use, record.size));
    vec![
        DiskUsageTotals::from_images(usage).to_table_row("Images"),
        DiskUsageTotals::from_objects(containers).to_table_row("Containers"),
        DiskUsageTotals::from_objects(volumes).to_table_row("Local Volumes"),
        DiskUsageTotals::from_objects(build_cache).to_table_row("Build Cache"),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;

    #[test]
    fn details_show_what_each_object_takes() {
        let usage = json!({
            "Images": [{"Id": "sha256:0123456789abcdef", "RepoTags": ["127.0.0.1:5000/a:1"], "Size": 400, "SharedSize": 100, "Containers": 1}],
            "Volumes": [{"Name": "data", "UsageData": {"RefCount": 2, "Size": -1}}],
        });
        let shown = format_verbose_usage(&decode_test_json(usage));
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
        let shown: Vec<String> = summary_rows(&decode_test_json(usage))
            .iter()
            .map(|row| {
                format!("{} {} {} {}", row["TotalCount"], row["Active"], row["Size"], row["Reclaimable"])
                    .replace('"', "")
            })
            .collect();
        assert_eq!(shown, ["2 1 1kB 700B (70%)", "2 1 40B 30B (75%)", "2 1 5B 5B (100%)", "0 0 0B 0B"]);
    }
}
