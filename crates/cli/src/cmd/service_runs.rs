//! `service run` and `service runs`: a job's runs.

use super::service_progress::converge;
use crate::cell::text;
use crate::client::{filters, query, segment};
use crate::flags::service::{Rollback, Runs};
use crate::format::Listing;
use crate::{Client, Failure, Outcome, human, raw, stream};
use anyhow::anyhow;
use serde_json::Value;
use skep_json::json;
use skep_model::Timestamp;
use std::time::Duration;

const POLL: Duration = Duration::from_millis(200);

async fn read(client: &Client, name: &str) -> Outcome<Value> {
    client.get(&format!("/services/{}", segment(name))).await
}

fn runs(service: &Value) -> &[Value] {
    service["Skep"]["Schedule"]["Runs"].as_array().map_or(&[], Vec::as_slice)
}

/// Runs a job now, and ends with its exit code.
pub(super) async fn run(client: &Client, flags: &Rollback) -> Outcome {
    let (name, before) = (&flags.service, read(client, &flags.service).await?);
    client.post(&format!("/services/{}/run", segment(name)), Value::Null).await?;
    println!("{name}");
    if flags.convergence.detach {
        return Ok(());
    }
    if before["Skep"]["Schedule"].is_null() {
        return converge(client, &text(&before["ID"]), flags.convergence.quiet).await;
    }
    let last = runs(&before).iter().filter_map(|run| run["Number"].as_u64()).max().unwrap_or(0);
    loop {
        let service = read(client, name).await?;
        let own = runs(&service).iter().find(|run| run["Number"].as_u64() > Some(last));
        if let Some(run) = own.filter(|run| run["Result"] != "running") {
            if !flags.convergence.quiet {
                println!("run {}: {}", run["Number"], result(run));
            }
            let code = run["ExitCode"].as_i64().and_then(|code| i32::try_from(code).ok()).filter(|code| *code != 0);
            return if run["Result"] == "complete" { Ok(()) } else { Err(Failure::Code(code.unwrap_or(1))) };
        }
        tokio::time::sleep(POLL).await;
    }
}

fn result(run: &Value) -> String {
    match (text(&run["Result"]), text(&run["Error"])) {
        (result, error) if error.is_empty() => result,
        (result, error) => format!("{result}: {error}"),
    }
}

pub(super) async fn list(client: &Client, flags: &Runs) -> Outcome {
    let service = read(client, &flags.service).await?;
    if service["Skep"]["Schedule"].is_null() {
        return Err(anyhow!("service {} has no schedule: skep service ps lists its tasks", flags.service).into());
    }
    if let Some(number) = flags.logs {
        return logs(client, &service, number).await;
    }
    let nodes = client.get("/nodes").await?;
    let row = |run: &Value| {
        let time = |field: &str| Timestamp::parse_rfc3339(run[field].as_str()?);
        let took = time("StartedAt")
            .zip(time("EndedAt"))
            .map(|(start, end)| format!("{:.1}s", end.since(start).as_secs_f64()));
        let node = nodes.as_array().into_iter().flatten().find(|node| node["ID"] == run["NodeID"]);
        json!({
            "Run": run["Number"].as_u64().filter(|number| *number > 0).map(|number| number.to_string()).unwrap_or_default(),
            "Due": time("Due").map(|due| human::rfc3339_of_seconds(due.as_secs())).unwrap_or_default(),
            "Took": took.unwrap_or_default(), "Node": node.map(|node| text(&node["Description"]["Hostname"])).unwrap_or_default(),
            "ExitCode": run["ExitCode"].as_i64().map(|code| code.to_string()).unwrap_or_default(), "Result": result(run),
        })
    };
    let columns = [
        ("Run", "RUN"),
        ("Due", "DUE"),
        ("Took", "TOOK"),
        ("Node", "NODE"),
        ("ExitCode", "EXIT CODE"),
        ("Result", "RESULT"),
    ];
    Listing { columns: &columns, rows: runs(&service).iter().rev().map(row).collect(), id: "Run", formats: raw::NONE }
        .print(&flags.format, false)
}

/// Prints the output of a run's tasks, one after the other.
async fn logs(client: &Client, service: &Value, number: u64) -> Outcome {
    let given = [format!("service={}", text(&service["ID"]))];
    let tasks = client.get(&format!("/tasks{}", query(&[("filters", &filters(&given)?)]))).await?;
    let mut tasks: Vec<&Value> =
        tasks.as_array().into_iter().flatten().filter(|task| task["JobIteration"]["Index"] == number).collect();
    if tasks.is_empty() {
        let advice = "swarm update --task-history-limit says how many are kept";
        return Err(anyhow!("no task of run {number} is there: {advice}").into());
    }
    tasks.sort_by_key(|task| Timestamp::parse_rfc3339(&text(&task["CreatedAt"])));
    for task in tasks {
        let answer =
            stream::get_stream(client, &format!("/tasks/{}/logs?stdout=1&stderr=1", text(&task["ID"]))).await?;
        stream::copy_output(stream::body_reader(answer), task["Spec"]["ContainerSpec"]["TTY"] != true).await?;
    }
    Ok(())
}
