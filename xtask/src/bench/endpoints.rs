//! Measures netd's cost of changing one endpoint among thousands.
//!
//! The time is the median from the call to `skep netd` to its response. The size of an update is that of the message
//! from the manager to the node, and from the agent to netd, without gRPC framing.

use super::table::{exponent, number, plain};
use crate::sh::{cmd, output, run, say, target};
use anyhow::{Context, Result};
use serde::Deserialize;
use std::path::Path;

/// The report of the example `endpoint_table` for one size.
#[derive(Deserialize)]
struct EndpointReport {
    services: f64,
    endpoints: f64,
    loaded_ms: f64,
    changed_ms: f64,
    many_changed_ms: f64,
    table_bytes: f64,
    change_bytes: f64,
    pss_kib: f64,
}

pub(crate) fn measure(skep: &Path, build: bool) -> Result<String> {
    if build {
        say("building the endpoints' example (profile dist)");
        let args = ["build", "--profile=dist", "--locked", "--package", "skep-netd", "--example", "endpoint_table"];
        run(&mut cmd("cargo", args))?;
    }
    say("one changed endpoint among many");
    let example = target().join("dist/examples/endpoint_table");
    let text = output(cmd("unshare", ["--net", "--mount"]).arg(example).arg(skep).arg("--json"))?;
    println!("{text}");
    let lines = text.lines().filter(|line| line.starts_with('{'));
    let sizes: Vec<EndpointReport> =
        lines.map(serde_json::from_str).collect::<Result<_, _>>().context("endpoint_table")?;
    let head = [
        "endpoints of services",
        "time to apply one move",
        "growth exponent",
        "ten moves at once",
        "update size",
        "full state size",
        "time to apply the full state",
        "netd's PSS",
    ];
    let mut before: Option<&EndpointReport> = None;
    let mut rows = Vec::new();
    for size in &sizes {
        let growth = before.map(|b| exponent((b.endpoints, b.changed_ms), (size.endpoints, size.changed_ms)));
        rows.push(vec![
            format!("{} of {}", size.endpoints, size.services),
            format!("{} ms", number(size.changed_ms)),
            growth.unwrap_or_else(|| "-".into()),
            format!("{} ms", number(size.many_changed_ms)),
            format!("{} bytes", size.change_bytes),
            format!("{} KiB", number(size.table_bytes / 1024.0)),
            format!("{} ms", number(size.loaded_ms)),
            format!("{} MiB", number(size.pss_kib / 1024.0)),
        ]);
        before = Some(size);
    }
    Ok(plain(&head.map(str::to_owned), &rows))
}
