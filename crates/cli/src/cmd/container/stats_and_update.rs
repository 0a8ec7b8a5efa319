//! The `stats` and `update` subcommands, which show containers' resource usage and change their limits.

use crate::client::encode_path_segment;
use crate::cmd::run_for_each_name;
use crate::flags::container_stats_and_update::{StatsFlags, UpdateFlags};
use crate::format::PrintableList;
use crate::table_cell::format_cell;
use crate::{Client, CommandError, CommandResult, humanize, list_format_templates, parse, terminal};
use anyhow::anyhow;
use futures_util::future::join_all;
use serde_json::{Map, Value, json};
use skep_api_types::container::{ContainerSummary, Warnings};
use skep_units::size;
use std::time::Duration;

/// Delay before listing the containers again if there were none.
const EMPTY_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Escape sequence that clears the terminal and moves the cursor to the top left.
const CLEAR: &str = "\x1b[2J\x1b[H";

const COLUMNS: [(&str, &str); 8] = [
    ("ID", "CONTAINER ID"),
    ("Name", "NAME"),
    ("CPUPerc", "CPU %"),
    ("MemUsage", "MEM USAGE / LIMIT"),
    ("MemPerc", "MEM %"),
    ("NetIO", "NET I/O"),
    ("BlockIO", "BLOCK I/O"),
    ("PIDs", "PIDS"),
];

pub(crate) async fn show_stats(client: &Client, flags: &StatsFlags) -> CommandResult {
    loop {
        let names = if flags.containers.is_empty() {
            list_container_ids(client, flags.all).await?
        } else {
            flags.containers.clone()
        };
        // Each sample takes the daemon a second, so request them concurrently.
        let readings = join_all(names.iter().map(|name| fetch_stats(client, name))).await;
        let mut rows = Vec::new();
        for (name, reading) in names.iter().zip(readings) {
            match reading {
                Ok(value) => rows.push(stats_row(name, &value, flags.no_trunc)),
                // A listed container may disappear, but a missing named container is an error.
                Err(CommandError::Api(error)) if flags.containers.is_empty() && error.status == 404 => {}
                Err(failure) => return Err(failure),
            }
        }
        if !flags.no_stream && terminal::output_is_terminal() {
            print!("{CLEAR}");
        }
        let nothing = rows.is_empty();
        PrintableList { columns: &COLUMNS, rows, id: "ID", formats: list_format_templates::STATS }
            .print(&flags.format, false)?;
        if flags.no_stream {
            return Ok(());
        }
        if nothing {
            tokio::time::sleep(EMPTY_RETRY_DELAY).await;
        }
    }
}

async fn list_container_ids(client: &Client, all: bool) -> CommandResult<Vec<String>> {
    let containers: Vec<ContainerSummary> =
        client.get_decoded(if all { "/containers/json?all=1" } else { "/containers/json" }).await?;
    Ok(containers.into_iter().map(|container| container.id).collect())
}

async fn fetch_stats(client: &Client, name: &str) -> CommandResult<Value> {
    client.get(&format!("/containers/{}/stats?stream=false", encode_path_segment(name))).await
}

fn stats_row(container: &str, reading: &Value, whole: bool) -> Value {
    let id = format_cell(&reading["id"]);
    let (used, limit) = memory_usage(&reading["memory_stats"]);
    let share = if limit > 0.0 { used / limit * 100.0 } else { 0.0 };
    let (received, sent) = total_network_bytes(&reading["networks"]);
    let block = |op: &str| {
        let entries = reading["blkio_stats"]["io_service_bytes_recursive"].as_array().into_iter().flatten();
        entries
            .filter(|e| format_cell(&e["op"]).eq_ignore_ascii_case(op))
            .filter_map(|e| e["value"].as_f64())
            .sum::<f64>()
    };
    json!({
        "Container": container,
        "ID": if whole { id } else { humanize::short_id(&id) },
        "Name": format_cell(&reading["name"]).trim_start_matches('/'),
        "CPUPerc": format!("{:.2}%", cpu_percent(reading)),
        "MemUsage": format!("{} / {}", size::format_binary(used), size::format_binary(limit)),
        "MemPerc": format!("{share:.2}%"),
        "NetIO": format!("{} / {}", size::format_decimal(received), size::format_decimal(sent)),
        "BlockIO": format!("{} / {}", size::format_decimal(block("read")), size::format_decimal(block("write"))),
        "PIDs": reading["pids_stats"]["current"].as_u64().unwrap_or(0).to_string(),
    })
}

/// Computes the CPU usage between two samples, as a percentage of one CPU.
fn cpu_percent(reading: &Value) -> f64 {
    let number = |which: &str, path: &str| reading[which].pointer(path).and_then(Value::as_f64).unwrap_or(0.0);
    let used = number("cpu_stats", "/cpu_usage/total_usage") - number("precpu_stats", "/cpu_usage/total_usage");
    let machine = number("cpu_stats", "/system_cpu_usage") - number("precpu_stats", "/system_cpu_usage");
    let cpus = number("cpu_stats", "/online_cpus").max(1.0);
    if used > 0.0 && machine > 0.0 { used / machine * cpus * 100.0 } else { 0.0 }
}

/// Returns the memory usage excluding inactive page cache, and the memory limit.
fn memory_usage(stats: &Value) -> (f64, f64) {
    let usage = stats["usage"].as_f64().unwrap_or(0.0);
    let cache = ["total_inactive_file", "inactive_file"].iter().find_map(|name| stats["stats"][*name].as_f64());
    let used = cache.filter(|cache| *cache < usage).map_or(usage, |cache| usage - cache);
    (used, stats["limit"].as_f64().unwrap_or(0.0))
}

fn total_network_bytes(interfaces: &Value) -> (f64, f64) {
    let sum = |field: &str| {
        let all = interfaces.as_object().into_iter().flatten();
        all.filter_map(|(_, interface)| interface[field].as_f64()).sum::<f64>()
    };
    (sum("rx_bytes"), sum("tx_bytes"))
}

pub(crate) async fn update_containers(client: &Client, flags: &UpdateFlags) -> CommandResult {
    let body = &build_update_body(flags)?;
    run_for_each_name(&flags.containers, |name| async move {
        let response: Warnings =
            client.post_decoded(&format!("/containers/{}/update", encode_path_segment(name)), body.clone()).await?;
        crate::cmd::print_warnings(&response.warnings);
        Ok(Some(name.to_owned()))
    })
    .await
}

fn build_update_body(flags: &UpdateFlags) -> anyhow::Result<Value> {
    let size = |text: &Option<String>| text.as_deref().map(parse::parse_byte_size).transpose();
    let fields: [(&str, Option<Value>); 14] = [
        ("BlkioWeight", flags.blkio_weight.map(Value::from)),
        ("CpuPeriod", flags.cpu_period.map(Value::from)),
        ("CpuQuota", flags.cpu_quota.map(Value::from)),
        ("CpuRealtimePeriod", flags.cpu_rt_period.map(Value::from)),
        ("CpuRealtimeRuntime", flags.cpu_rt_runtime.map(Value::from)),
        ("CpuShares", flags.cpu_shares.map(Value::from)),
        ("NanoCpus", flags.cpus.as_deref().map(parse::parse_nano_cpus).transpose()?.map(Value::from)),
        ("CpusetCpus", flags.cpuset_cpus.clone().map(Value::from)),
        ("CpusetMems", flags.cpuset_mems.clone().map(Value::from)),
        ("Memory", size(&flags.memory)?.map(Value::from)),
        ("MemoryReservation", size(&flags.memory_reservation)?.map(Value::from)),
        ("MemorySwap", flags.memory_swap.as_deref().map(parse::parse_swap_limit).transpose()?.map(Value::from)),
        ("PidsLimit", flags.pids_limit.map(Value::from)),
        (
            "RestartPolicy",
            flags.restart.as_deref().map(parse::parse_restart_policy).transpose()?.map(|policy| json!(policy)),
        ),
    ];
    let body: Map<String, Value> =
        fields.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect();
    if body.is_empty() {
        return Err(anyhow!("you must provide one or more flags when using this command"));
    }
    Ok(Value::Object(body))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reading_becomes_a_row_as_docker_shows_it() {
        let reading = json!({
            "id": "8789c6c0bce9aaaa", "name": "/box1", "pids_stats": {"current": 2},
            "cpu_stats": {"cpu_usage": {"total_usage": 300}, "system_cpu_usage": 2000, "online_cpus": 2},
            "precpu_stats": {"cpu_usage": {"total_usage": 200}, "system_cpu_usage": 1000},
            "memory_stats": {"usage": 1_048_576, "limit": 10_485_760, "stats": {"inactive_file": 450_560}},
            "networks": {"eth0": {"rx_bytes": 400, "tx_bytes": 0}, "eth1": {"rx_bytes": 86}},
            "blkio_stats": {"io_service_bytes_recursive": [{"op": "Read", "value": 4096}, {"op": "write", "value": 0}]},
        });
        assert_eq!(
            stats_row("box1", &reading, false),
            json!({"Container": "box1", "ID": "8789c6c0bce9", "Name": "box1", "CPUPerc": "20.00%", "MemUsage": "584KiB / 10MiB",
                "MemPerc": "5.70%", "NetIO": "486B / 0B", "BlockIO": "4.1kB / 0B", "PIDs": "2"})
        );
        let stopped =
            json!({"id": "1", "name": "/x", "memory_stats": {}, "blkio_stats": {"io_service_bytes_recursive": null}});
        assert_eq!(stats_row("x", &stopped, false)["MemUsage"], "0B / 0B");
    }
}
