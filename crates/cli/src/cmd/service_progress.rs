//! Shows a service's convergence, with one bar per task, until all tasks are running and stable.

use crate::cell::text;
use crate::client::{encode_filters, encode_segment, query};
use crate::{Client, Outcome, terminal};
use anyhow::anyhow;
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use serde_json::Value;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Maximum number of task bars. Larger services only show the overall progress.
const BARS_MAX: usize = 20;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const MONITOR_DEFAULT: Duration = Duration::from_secs(5);
/// The task filter for tasks that match their service's current spec.
pub(crate) const UP_TO_DATE: &str = "_up-to-date=true";

/// A service's progress at one poll.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ServiceProgress {
    /// The desired number of slots: replicas, job completions, or nodes that have a task.
    pub(crate) wanted: usize,
    pub(crate) running: usize,
    /// The number of slots whose task completed successfully and will not be restarted.
    pub(crate) over: usize,
    /// The number of slots in which a task completed successfully, even if it is restarted.
    pub(crate) completed: usize,
    /// The bar position and the state or error text of each slot.
    slots: BTreeMap<String, (u64, String)>,
    pub(crate) is_job: bool,
    /// Whether an update or rollback is in progress.
    pub(crate) updating: bool,
    /// Whether the desired count is still incomplete, because it is not yet known which nodes get a task.
    pub(crate) partial: bool,
    /// The newest error of any task.
    pub(crate) error: Option<String>,
    /// Why the service waits for a volume.
    pub(crate) wait: Option<String>,
    /// The reason why the service will not converge, if any.
    pub(crate) ended: Option<String>,
}

/// Waits until the service has converged, showing its progress.
///
/// # Errors
/// The update was paused or rolled back, a task failed permanently, or the daemon returns an error.
pub(crate) async fn converge(client: &Client, id: &str, quiet: bool) -> Outcome {
    let live = !quiet && terminal::output_is_terminal();
    let display = live.then(ProgressDisplay::new);
    let mut stable_since: Option<Instant> = None;
    let mut told = String::new();
    let mut last_wait = None;
    loop {
        let (service, progress) = fetch_progress(client, id).await?;
        if let Some(schedule) = service["Skep"].get("Schedule") {
            if let Some(next) = schedule["Next"].as_str().filter(|_| !quiet) {
                println!("next run at {next}");
            }
            return Ok(());
        }
        if let Some(message) = &progress.ended {
            return Err(anyhow!("service {}: {message}", text(&service["Spec"]["Name"])).into());
        }
        let line = progress.line();
        // Print the reason explicitly, since there are no bars to show it without a terminal.
        let wait = progress.wait.clone().filter(|_| !quiet && last_wait != progress.wait);
        match (&display, wait) {
            (Some(display), Some(wait)) => display.verify(&wait),
            (None, Some(wait)) => eprintln!("{wait}"),
            (_, None) => {}
        }
        last_wait.clone_from(&progress.wait);
        match &display {
            Some(display) => display.show(&line, &progress),
            None if !quiet && line != told => println!("{line}"),
            None => {}
        }
        told = line;
        // A completed job needs no monitoring period.
        if progress.is_job && progress.wanted > 0 && progress.has_converged() {
            match &display {
                Some(display) => display.verify("job complete"),
                None if !quiet => println!("job complete"),
                None => {}
            }
            return Ok(());
        }
        if progress.has_converged() {
            let since = *stable_since.get_or_insert_with(Instant::now);
            let monitor = monitor_period(&service);
            if since.elapsed() >= monitor && !progress.updating {
                if let Some(display) = &display {
                    display.verify("verify: Service converged");
                } else if !quiet {
                    println!("verify: Service converged");
                }
                return Ok(());
            }
            if let Some(display) = &display {
                let left = monitor.saturating_sub(since.elapsed()).as_secs() + 1;
                display.verify(&format!("verify: Waiting {left} seconds to verify that tasks are stable..."));
            }
        } else {
            stable_since = None;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Fetches a service by name or ID, together with its progress.
///
/// # Errors
/// The daemon returns an error.
pub(crate) async fn fetch_progress(client: &Client, name: &str) -> Outcome<(Value, ServiceProgress)> {
    let service = client.get(&format!("/services/{}", encode_segment(name))).await?;
    let given = [format!("service={}", text(&service["ID"])), UP_TO_DATE.to_owned()];
    let tasks = client.get(&format!("/tasks{}", query(&[("filters", &encode_filters(&given)?)]))).await?;
    let progress = compute_progress(&service, tasks.as_array().into_iter().flatten());
    Ok((service, progress))
}

/// Returns how long tasks must stay up before the service counts as converged.
pub(crate) fn monitor_period(service: &Value) -> Duration {
    let given = service["Spec"]["UpdateConfig"]["Monitor"].as_u64().filter(|ns| *ns > 0);
    given.map_or(MONITOR_DEFAULT, Duration::from_nanos)
}

impl ServiceProgress {
    pub(crate) fn done(&self) -> usize {
        if self.is_job { self.over } else { self.running + self.over }
    }

    pub(crate) fn has_converged(&self) -> bool {
        self.done() >= self.wanted
    }

    fn line(&self) -> String {
        match self.is_job {
            false => format!("overall progress: {} out of {} tasks", self.done(), self.wanted),
            true if self.wanted == 0 => "job progress: waiting for tasks".into(),
            true => {
                let active = self.slots.len() - self.over;
                format!("job progress: {} out of {} complete, {active} active", self.over, self.wanted)
            }
        }
    }
}

/// Computes a service's progress. `tasks` must be its up-to-date tasks (see `UP_TO_DATE`).
pub(crate) fn compute_progress<'a>(service: &Value, tasks: impl Iterator<Item = &'a Value>) -> ServiceProgress {
    let mode = &service["Spec"]["Mode"];
    let per_node = mode["Global"].is_object() || mode["GlobalJob"].is_object();
    let run = |of: &Value| of["JobIteration"]["Index"].as_u64().unwrap_or(0);
    let is_job = service["JobStatus"].is_object();
    // Pick one task per slot: a job's completed task, else the one meant to run, else the newest.
    let weight = |task: &Value| (is_job && task_state(task) == "complete", is_desired(task), text(&task["CreatedAt"]));
    let mut slots: BTreeMap<String, &Value> = BTreeMap::new();
    let mut completed = BTreeSet::new();
    let mut newest_error: Option<&Value> = None;
    for task in tasks.filter(|task| !is_job || run(task) == run(&service["JobStatus"])) {
        let slot = if per_node { text(&task["NodeID"]) } else { format!("{:09}", task["Slot"].as_u64().unwrap_or(0)) };
        if task_state(task) == "complete" {
            completed.insert(slot.clone());
        }
        if is_desired(task) || has_exited_for_good(service, task) {
            let known = slots.entry(slot).or_insert(task);
            if weight(task) > weight(known) {
                *known = task;
            }
        }
        let newer = newest_error.is_none_or(|known| text(&task["CreatedAt"]) > text(&known["CreatedAt"]));
        // The message of a task in desired state `ready` is its start time, not an error.
        if newer && task["DesiredState"] != "ready" && !text(&task["Status"]["Err"]).is_empty() {
            newest_error = Some(task);
        }
    }
    let count = |is: &dyn Fn(&Value) -> bool| slots.values().filter(|task| is(task)).count();
    let is_over = |task: &Value| task_state(task) == "complete" && (is_job || !is_desired(task));
    let failed = count(&|task| !is_desired(task) && !is_over(task)) > 0;
    let number = mode["Replicated"]["Replicas"].as_u64().or_else(|| mode["ReplicatedJob"]["TotalCompletions"].as_u64());
    let updating = matches!(service["UpdateStatus"]["State"].as_str(), Some("updating" | "rollback_started"));
    let error = newest_error.map(|task| text(&task["Status"]["Err"]));
    // During an update, the swarm's failure policy decides what a failed task means.
    let given_up = (failed && !updating).then(|| error.clone().unwrap_or_else(|| "its task failed".into()));
    let shown = |task: &Value| {
        let error = text(&task["Status"]["Err"]);
        (position(task_state(task)), if error.is_empty() { task_state(task).to_owned() } else { error })
    };
    ServiceProgress {
        wanted: number.map_or(slots.len(), |number| usize::try_from(number).unwrap_or(usize::MAX)),
        running: count(&|task| task_state(task) == "running" && task["DesiredState"] == "running"),
        over: count(&is_over),
        completed: completed.len(),
        is_job,
        updating,
        partial: per_node && (updating || slots.is_empty()),
        ended: stopped_update_message(service).or(given_up),
        wait: volume_wait_message(service, slots.values().copied()),
        error,
        slots: slots.into_iter().map(|(slot, task)| (slot, shown(task))).collect(),
    }
}

fn volume_wait_message<'a>(service: &Value, tasks: impl Iterator<Item = &'a Value>) -> Option<String> {
    let of_update =
        Some(text(&service["UpdateStatus"]["Message"])).filter(|message| message.starts_with("update waits"));
    let mut errors = tasks.filter(|task| task_state(task) == "pending").map(|task| text(&task["Status"]["Err"]));
    of_update.or_else(|| errors.find(|error| error.contains("volume ")))
}

/// Returns the status message if the last update was paused or automatically rolled back.
pub(crate) fn stopped_update_message(service: &Value) -> Option<String> {
    let update = &service["UpdateStatus"];
    let stopped = match update["State"].as_str() {
        Some("paused" | "rollback_paused") => true,
        // Only a user-requested rollback leaves a previous spec.
        Some("rollback_started" | "rollback_completed") => service["PreviousSpec"].is_null(),
        _ => false,
    };
    stopped.then(|| text(&update["Message"]))
}

fn task_state(task: &Value) -> &str {
    task["Status"]["State"].as_str().unwrap_or_default()
}

/// Whether a task's desired state is still active, meaning that it has not been stopped or replaced.
fn is_desired(task: &Value) -> bool {
    matches!(task["DesiredState"].as_str(), Some("running" | "ready" | "accepted" | "complete"))
}

/// Whether a task exited on its own and, if it is the last in its slot, will not be restarted.
fn has_exited_for_good(service: &Value, task: &Value) -> bool {
    let policy = &service["Spec"]["TaskTemplate"]["RestartPolicy"];
    let some = |field: &str| policy[field].as_u64().is_some_and(|number| number > 0);
    // With a restart window, old attempts expire, so there is always another attempt.
    let limited = policy["Condition"] == "none" || (some("MaxAttempts") && !some("Window"));
    match task_state(task) {
        "complete" => task["DesiredState"] != "remove",
        "failed" | "rejected" => limited && task["DesiredState"] == "shutdown",
        _ => false,
    }
}

/// Maps a task state to a bar position: 1 for `new` up to 9 for `running`, and 10 for a job's `complete`.
fn position(state: &str) -> u64 {
    let order = [
        "new",
        "allocated",
        "pending",
        "assigned",
        "accepted",
        "preparing",
        "ready",
        "starting",
        "running",
        "complete",
    ];
    order.iter().position(|name| *name == state).map_or(0, |at| at as u64 + 1)
}

struct ProgressDisplay {
    bars: MultiProgress,
    overall: ProgressBar,
    verify: ProgressBar,
    slots: RefCell<BTreeMap<String, ProgressBar>>,
}

/// Sets a bar's message only if it changed, to avoid a redraw.
fn set_message_if_changed(bar: &ProgressBar, text: &str) {
    if bar.message() != text {
        bar.set_message(text.to_owned());
    }
}

impl ProgressDisplay {
    fn new() -> Self {
        let bars = MultiProgress::new();
        let line = || {
            let bar = ProgressBar::no_length();
            bar.set_style(ProgressStyle::with_template("{msg}").unwrap_or_else(|_| ProgressStyle::default_spinner()));
            bar
        };
        let overall = bars.add(line());
        let verify = bars.add(line());
        Self { bars, overall, verify, slots: Default::default() }
    }

    fn show(&self, line: &str, progress: &ServiceProgress) {
        set_message_if_changed(&self.overall, line);
        let mut slots = self.slots.borrow_mut();
        let is_shown = |slot: &String| progress.wanted <= BARS_MAX && progress.slots.contains_key(slot);
        slots.extract_if(.., |slot, _| !is_shown(slot)).for_each(|(_, bar)| self.bars.remove(&bar));
        if progress.wanted > BARS_MAX {
            return;
        }
        for (number, (slot, (position, state))) in progress.slots.iter().enumerate() {
            let bar = slots.entry(slot.clone()).or_insert_with(|| {
                let steps = if progress.is_job { 10 } else { 9 };
                let bar = self.bars.insert_before(&self.verify, ProgressBar::new(steps));
                let style = ProgressStyle::with_template("{prefix}: {msg:9} [{bar:50}]");
                bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()).progress_chars("=> "));
                bar
            });
            let prefix = format!("{}/{}", number + 1, progress.wanted);
            if bar.prefix() != prefix {
                bar.set_prefix(prefix);
            }
            if bar.position() != *position {
                bar.set_position(*position);
            }
            set_message_if_changed(bar, state);
        }
    }

    fn verify(&self, line: &str) {
        set_message_if_changed(&self.verify, line);
    }
}

impl Drop for ProgressDisplay {
    fn drop(&mut self) {
        self.overall.abandon();
        self.verify.abandon();
        for bar in self.slots.borrow().values() {
            bar.abandon();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn check(service: &Value, tasks: Value) -> ServiceProgress {
        compute_progress(service, tasks.as_array().unwrap().iter())
    }

    fn replicated(replicas: u64, policy: Value) -> Value {
        json!({"Spec": {"Mode": {"Replicated": {"Replicas": replicas}}, "TaskTemplate": {"RestartPolicy": policy}}})
    }

    #[test]
    fn a_look_counts_wanted_and_running() {
        let tasks = json!([
            {"Slot": 1, "DesiredState": "running", "Status": {"State": "running"}},
            {"Slot": 2, "DesiredState": "running", "Status": {"State": "pending", "Err": "no suitable node"}},
            {"Slot": 1, "DesiredState": "shutdown", "Status": {"State": "failed"}},
        ]);
        let progress = check(&replicated(2, Value::Null), tasks);
        assert_eq!((progress.wanted, progress.running, progress.has_converged()), (2, 1, false));
        assert_eq!(progress.slots["000000002"], (3, "no suitable node".into()));
        assert_eq!((progress.error.as_deref(), progress.ended), (Some("no suitable node"), None));
    }

    #[test]
    fn a_look_at_a_job_counts_what_is_complete_in_this_run() {
        let service = json!({"Spec": {"Mode": {"ReplicatedJob": {"TotalCompletions": 3, "MaxConcurrent": 2}}},
            "JobStatus": {"JobIteration": {"Index": 1}}});
        let tasks = json!([
            {"JobIteration": {"Index": 0}, "Slot": 2, "DesiredState": "shutdown", "Status": {"State": "complete"}},
            {"JobIteration": {"Index": 1}, "DesiredState": "complete", "Status": {"State": "complete"}},
            {"JobIteration": {"Index": 1}, "Slot": 1, "DesiredState": "shutdown", "Status": {"State": "failed"}},
            {"JobIteration": {"Index": 1}, "Slot": 1, "DesiredState": "complete", "Status": {"State": "running"}},
        ]);
        let progress = check(&service, tasks);
        assert_eq!((progress.wanted, progress.over, progress.is_job, progress.has_converged()), (3, 1, true, false));
        assert_eq!(progress.line(), "job progress: 1 out of 3 complete, 1 active");
    }

    #[test]
    fn a_task_that_ended_well_and_is_not_started_again_is_done() {
        let ended = |state: &str, desired: &str| json!([{"Slot": 1, "CreatedAt": "1", "DesiredState": desired, "Status": {"State": state, "Err": "why"}}]);
        for condition in ["none", "on-failure"] {
            let service = replicated(1, json!({ "Condition": condition }));
            assert!(check(&service, ended("complete", "shutdown")).has_converged(), "{condition}");
        }
        let any = replicated(1, json!({"Condition": "any"}));
        assert!(!check(&any, ended("complete", "running")).has_converged(), "the next one is still to be made");
        let mut tasks = ended("complete", "shutdown");
        let next = json!({"Slot": 1, "CreatedAt": "2", "DesiredState": "ready", "Status": {"State": "new"}});
        tasks.as_array_mut().unwrap().push(next);
        assert!(!check(&any, tasks).has_converged(), "another one follows");
    }

    #[test]
    fn a_task_that_failed_for_good_ends_the_wait() {
        let failed = json!([{"Slot": 1, "DesiredState": "shutdown", "Status": {"State": "failed", "Err": "exit 1"}}]);
        let ended = |policy: Value| check(&replicated(1, policy), failed.clone()).ended;
        assert_eq!(ended(json!({"Condition": "none"})).as_deref(), Some("exit 1"));
        assert_eq!(ended(json!({"Condition": "on-failure", "MaxAttempts": 2})).as_deref(), Some("exit 1"));
        assert_eq!(ended(json!({"Condition": "on-failure", "MaxAttempts": 2, "Window": 5})), None);
        assert_eq!(ended(json!({"Condition": "any"})), None);
    }

    #[test]
    fn nodes_that_have_a_task_are_those_that_are_to_have_one() {
        let task =
            |node: &str, state: &str| json!({"NodeID": node, "DesiredState": "running", "Status": {"State": state}});
        let mut service = json!({"Spec": {"Mode": {"Global": {}}}});
        assert!(!check(&service, json!([task("a", "running"), task("b", "starting")])).has_converged());
        let both = json!([task("a", "running"), task("b", "running")]);
        assert!(check(&service, both.clone()).has_converged() && !check(&service, both.clone()).partial);
        assert!(check(&service, json!([])).partial, "nothing is planned yet");
        service["UpdateStatus"] = json!({"State": "updating"});
        assert!(check(&service, both).partial, "the update may still get to other nodes");
        let job = json!({"Spec": {"Mode": {"GlobalJob": {}}}, "JobStatus": {"JobIteration": {}}});
        let progress = check(&job, json!([task("a", "complete"), task("b", "running")]));
        assert_eq!((progress.wanted, progress.done()), (2, 1));
    }

    #[test]
    fn a_slot_that_is_gone_loses_its_bar() {
        let running = |slot: u64| json!({"Slot": slot, "DesiredState": "running", "Status": {"State": "running"}});
        let display = ProgressDisplay::new();
        for (replicas, expect) in [(3, 3), (2, 2), (BARS_MAX as u64 + 1, 0)] {
            let progress = check(&replicated(replicas, json!({})), (1..=replicas).map(running).collect());
            display.show("", &progress);
            assert_eq!(display.slots.borrow().len(), expect, "{replicas} replicas");
        }
    }

    #[test]
    fn an_update_that_paused_or_was_taken_back_ends_the_wait() {
        let ended = |state: &str, previous: Value| {
            let update = json!({"State": state, "Message": "why"});
            check(
                &json!({"Spec": {"Mode": {"Global": {}}}, "UpdateStatus": update, "PreviousSpec": previous}),
                json!([]),
            )
            .ended
        };
        assert_eq!(ended("paused", json!({})).as_deref(), Some("why"));
        assert_eq!(ended("rollback_started", Value::Null).as_deref(), Some("why"));
        assert_eq!(ended("rollback_completed", Value::Null).as_deref(), Some("why"));
        assert_eq!(ended("rollback_completed", json!({"Name": "a"})), None, "the user asked for it");
        assert_eq!(ended("updating", json!({})), None);
    }
}
