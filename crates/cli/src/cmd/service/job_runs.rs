//! `service run` and `service runs`: start a job and list its runs.

use super::api_requests::fetch_service;
use super::wait_for_tasks::wait_until_converged;
use crate::client::{build_query_string, encode_filters, encode_path_segment};
use crate::flags::service::{JobRunsFlags, ServiceNameAndWaitFlags};
use crate::format::PrintableList;
use crate::output::write_stdout_or_stderr;
use crate::{Client, CommandError, CommandResult, humanize, list_format_templates, stream};
use anyhow::{Context, anyhow};
use serde_json::{Value, json};
use skep_api_types::node::Node;
use skep_api_types::service::{JobRun, Service, ServiceSpec};
use skep_api_types::task::Task;
use skep_model::Timestamp;
use skep_rollout::specs::merged_files::find_contested_volume;
use skep_rollout::wait::failure_report::report_timeout;
use skep_rollout::wait::progress::fetch_snapshot;
use skep_rollout::wait::progress_timeout::{ProgressTimeout, timeout_headline};
use skep_settings::STACK_LABEL;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The stream number in a multiplexed log frame that marks an error message from the daemon rather than container
/// output.
const ERROR_STREAM: u8 = 3;
/// The start of the daemon's message about missing logs.
const INCOMPLETE_LOGS_PREFIX: &[u8] = b"warning: incomplete log stream";
/// Maximum length of a line of TTY output. Longer lines are printed in chunks.
const LINE_BYTES_MAX: u64 = 4 << 20;

fn job_runs(service: &Service) -> &[JobRun] {
    service.schedule().map_or(&[], |schedule| &schedule.runs)
}

/// Runs a job now, and exits with its exit code.
pub(super) async fn run_job(client: &Client, flags: &ServiceNameAndWaitFlags) -> CommandResult {
    let name = &flags.service;
    let before = fetch_service(client, &flags.service).await?;
    client.post(&format!("/services/{}/run", encode_path_segment(name)), Value::Null).await?;
    println!("{name}");
    if flags.convergence.detach {
        return Ok(());
    }
    if before.schedule().is_none() {
        return wait_until_converged(client, &before.id, &flags.convergence).await;
    }
    let last = job_runs(&before).iter().map(|run| run.number).max().unwrap_or(0);
    let mut timeout = ProgressTimeout::awaiting_completion(flags.convergence.timeout.progress_timeout);
    loop {
        let snapshot = fetch_snapshot(client, name).await?;
        let own = job_runs(&snapshot.service).iter().find(|run| run.number > last);
        if let Some(run) = own.filter(|run| run.result != "running") {
            if !flags.convergence.quiet {
                println!("run {}: {}", run.number, format_run_result(run));
            }
            let code = run.exit_code.filter(|code| *code != 0);
            return if run.result == "complete" { Ok(()) } else { Err(CommandError::Code(code.unwrap_or(1))) };
        }
        if timeout.has_expired(client, std::slice::from_ref(&snapshot)).await {
            return Err(report_timeout(client, &[(&snapshot, timeout_headline(&snapshot, &timeout))]).await.into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn format_run_result(run: &JobRun) -> String {
    if run.error.is_empty() { run.result.clone() } else { format!("{}: {}", run.result, run.error) }
}

pub(super) async fn list_job_runs(client: &Client, flags: &JobRunsFlags) -> CommandResult {
    let service = fetch_service(client, &flags.service).await?;
    if service.schedule().is_none() {
        return Err(anyhow!("service {} has no schedule: skep service ps lists its tasks", flags.service).into());
    }
    if let Some(number) = flags.logs {
        return print_run_logs(client, &service, number).await;
    }
    let nodes: Vec<Node> = client.get_decoded("/nodes").await?;
    let columns = [
        ("Run", "RUN"),
        ("Due", "DUE"),
        ("Took", "TOOK"),
        ("Node", "NODE"),
        ("ExitCode", "EXIT CODE"),
        ("Result", "RESULT"),
    ];
    PrintableList {
        columns: &columns,
        rows: job_runs(&service).iter().rev().map(|run| job_run_row(run, &nodes)).collect(),
        id: "Run",
        formats: list_format_templates::NONE,
    }
    .print(&flags.format, false)
}

fn job_run_row(run: &JobRun, nodes: &[Node]) -> Value {
    let parse = |time: &Option<String>| Timestamp::parse_rfc3339(time.as_deref()?);
    let number = if run.number > 0 { run.number.to_string() } else { String::new() };
    let due = parse(&run.due).map(|due| humanize::unix_seconds_to_rfc3339(due.as_secs()));
    let span = parse(&run.started_at).zip(parse(&run.ended_at));
    let took = span.map(|(start, end)| format!("{:.1}s", end.duration_since(start).as_secs_f64()));
    let node = nodes.iter().find(|node| node.id == run.node_id).map_or("", |node| &node.description.hostname);
    let exit_code = run.exit_code.map(|code| code.to_string());
    json!({
        "Run": number, "Due": due.unwrap_or_default(), "Took": took.unwrap_or_default(), "Node": node,
        "ExitCode": exit_code.unwrap_or_default(), "Result": format_run_result(run),
    })
}

/// Prints the output of each task of the job's run `number`, one task after the other.
async fn print_run_logs(client: &Client, service: &Service, number: u64) -> CommandResult {
    let given = [format!("service={}", service.id)];
    let mut tasks: Vec<Task> =
        client.get_decoded(&format!("/tasks{}", build_query_string(&[("filters", &encode_filters(&given)?)]))).await?;
    tasks.retain(|task| task.job_iteration.as_ref().is_some_and(|iteration| iteration.index == number));
    if tasks.is_empty() && job_runs(service).iter().all(|run| run.number < number) {
        return Err(anyhow!(
            "service {0} has had no run {number}: skep service runs {0} lists them",
            service.spec.name
        )
        .into());
    }
    if tasks.is_empty() {
        let advice = "swarm update --task-history-limit sets how many are kept";
        return Err(anyhow!("run {number} has no tasks left: {advice}").into());
    }
    tasks.sort_by_key(|task| Timestamp::parse_rfc3339(&task.meta.created_at));
    let mut reasons = Vec::new();
    for task in &tasks {
        match print_task_output(client, task).await {
            Ok(None) => {}
            Ok(Some(reason)) => reasons.push(reason),
            Err(CommandError::Api(error)) => reasons.push(error.message),
            Err(failure) => return Err(failure),
        }
    }
    if reasons.is_empty() {
        return Ok(());
    }
    let name = &service.spec.name;
    let reasons = reasons.join("; ");
    Err(anyhow!(
        "cannot get all output of run {number} of service {name}: {reasons}. The output is in the task's container: \
         skep service ps {name} shows its node"
    )
    .into())
}

/// Prints a task's logs. If the daemon reports that they are incomplete, returns its explanation.
async fn print_task_output(client: &Client, task: &Task) -> CommandResult<Option<String>> {
    let path = format!("/tasks/{}/logs?stdout=1&stderr=1", task.id);
    let mut reader = stream::body_reader(stream::get_streaming_response(client, &path).await?);
    let has_terminal = task.spec.has_tty();
    while !reader.fill_buf().await.context("the log stream ended unexpectedly")?.is_empty() {
        if has_terminal {
            let mut line = Vec::new();
            (&mut reader)
                .take(LINE_BYTES_MAX)
                .read_until(b'\n', &mut line)
                .await
                .context("the log stream ended unexpectedly")?;
            let (output, error) = split_off_trailing_daemon_error(&line);
            write_stdout_or_stderr(1, output)?;
            if error.is_some() {
                return Ok(error.map(parse_error_reason));
            }
        } else {
            match stream::FrameReader::new(&mut reader)
                .next_frame()
                .await?
                .context("the log stream ended unexpectedly")?
            {
                (ERROR_STREAM, message) => return Ok(Some(parse_error_reason(&message))),
                (number, data) => write_stdout_or_stderr(number, &data)?,
            }
        }
    }
    Ok(None)
}

/// Splits a log line into the task's output and the daemon's error frame at its end, if there is one. This is needed
/// because the daemon sends errors as multiplexed frames even in TTY output, which otherwise has no frames.
fn split_off_trailing_daemon_error(line: &[u8]) -> (&[u8], Option<&[u8]>) {
    let is_frame = |at: &usize| {
        let rest = &line[*at..];
        rest.starts_with(&[ERROR_STREAM, 0, 0, 0])
            && rest.get(8..).is_some_and(|text| text.starts_with(INCOMPLETE_LOGS_PREFIX))
    };
    match (0..line.len()).find(is_frame) {
        Some(at) => (&line[..at], Some(&line[at + 8..])),
        None => (line, None),
    }
}

fn parse_error_reason(message: &[u8]) -> String {
    let message = String::from_utf8_lossy(message);
    message.split_once("following reasons: ").map_or(&*message, |(_, reasons)| reasons).trim().to_owned()
}

/// A rollback leaves a migration as it is, and an update would make the withdrawn release's files the newest again.
pub(super) async fn require_present_files(client: &Client, job: &ServiceSpec) -> CommandResult {
    let Some(stack) = job.labels.get(STACK_LABEL).filter(|_| job.mode.is_job()) else { return Ok(()) };
    let filters = encode_filters(&[format!("label={STACK_LABEL}={stack}")])?;
    let path = format!("/services{}", build_query_string(&[("filters", &filters)]));
    for other in client.get_decoded::<Vec<Service>>(&path).await? {
        let name = &other.spec.name;
        if let Some(volume) = find_contested_volume(job, &other.spec).filter(|_| !other.spec.mode.is_job()) {
            return Err(anyhow!(
                "job {} is not updated, because it would put the files of another release into volume {volume} of service \
                 {name}: deploy the stack again",
job.name
            )
            .into());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_daemons_error_is_found_after_a_terminals_output() {
        let line = b"done\x03\0\0\0\0\0\0\x40warning: incomplete log stream. for the following reasons: node down";
        let (output, error) = split_off_trailing_daemon_error(line);
        assert_eq!((output, error.map(parse_error_reason)), (&b"done"[..], Some("node down".to_owned())));
        assert_eq!(split_off_trailing_daemon_error(b"\x03\0\0\0 binary output\n").1, None);
    }
}
