//! Displays build progress, either line by line or live on a terminal.

use crate::response::decode;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use chrono::{DateTime, FixedOffset};
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use serde_json::Value;
use skep_api_types::image::BuildStepEvent;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Number of a failed step's last output lines that are repeated at the end.
const LAST_LINES_MAX: usize = 20;
const TICK: Duration = Duration::from_millis(120);

type EventTimestamp = DateTime<FixedOffset>;

/// The progress of one build step.
#[derive(Debug, Default)]
struct StepProgress {
    name: String,
    started: Option<EventTimestamp>,
    last_lines: VecDeque<String>,
    error: String,
}

impl StepProgress {
    fn elapsed_seconds(&self, now: &str) -> f64 {
        let (Some(started), Some(now)) = (self.started, parse_time(now)) else { return 0.0 };
        (now - started).as_seconds_f64().max(0.0)
    }

    fn append_log(&mut self, text: &str) {
        for line in text.lines() {
            if self.last_lines.len() == LAST_LINES_MAX {
                self.last_lines.pop_front();
            }
            self.last_lines.push_back(line.to_owned());
        }
    }

    /// Returns the failure summary of the step, or an empty string if it did not fail.
    fn format_failure(&self) -> String {
        if self.error.is_empty() {
            return String::new();
        }
        let rule = "------";
        let lines: String = self.last_lines.iter().map(|line| format!("{line}\n")).collect();
        format!("{rule}\n > {}:\n{lines}{rule}\n", self.name)
    }
}

/// Plain progress output: one line per event, prefixed with the step number.
#[derive(Debug, Default)]
pub(crate) struct PlainProgress {
    steps: BTreeMap<u64, StepProgress>,
    /// The displayed number of each step, assigned in start order.
    numbers: BTreeMap<u64, usize>,
}

impl PlainProgress {
    /// Formats a build event. Returns an empty string if there is nothing to show. Does no I/O.
    pub(crate) fn format_event(&mut self, event: &BuildStepEvent) -> String {
        let Some(id) = event.step else { return String::new() };
        let next = self.numbers.len() + 1;
        let number = *self.numbers.entry(id).or_insert(next);
        let step = self.steps.entry(id).or_default();
        if let Some(name) = &event.name {
            name.clone_into(&mut step.name);
            step.started = parse_time(&event.started);
            return format!("#{number} {name}\n");
        }
        if let Some(text) = event_log_text(event) {
            step.append_log(&text);
            let at = step.elapsed_seconds(&event.at);
            return text.lines().map(|line| format!("#{number} {at:.3} {line}\n")).collect();
        }
        if let Some(finished) = &event.finished {
            let took = step.elapsed_seconds(finished);
            return match event.error.as_str() {
                "" if event.cached => format!("#{number} CACHED\n\n"),
                "" => format!("#{number} DONE {took:.1}s\n\n"),
                error => {
                    error.clone_into(&mut step.error);
                    format!("#{number} ERROR: {error}\n\n")
                }
            };
        }
        match &event.transfer {
            // Plain output shows only a layer's status changes, not its byte progress.
            Some(layer) if event.total == 0 => {
                format!("#{number} {layer} {}\n", event.what)
            }
            _ => String::new(),
        }
    }
}

/// Returns the failure summary of the failed step, if any.
pub(crate) fn failure_summary(plain: &PlainProgress) -> Option<String> {
    plain.steps.values().map(StepProgress::format_failure).find(|text| !text.is_empty())
}

/// Terminal progress output: one line per step, updated in place.
#[derive(Debug)]
pub(crate) struct TtyProgress {
    bars: MultiProgress,
    steps: BTreeMap<u64, (StepProgress, ProgressBar)>,
}

impl Default for TtyProgress {
    fn default() -> Self {
        Self { bars: MultiProgress::new(), steps: BTreeMap::new() }
    }
}

impl TtyProgress {
    pub(crate) fn show_event(&mut self, event: &BuildStepEvent) {
        let Some(id) = event.step else { return };
        let bars = &self.bars;
        let (step, bar) = self.steps.entry(id).or_insert_with(|| {
            let bar = bars.add(ProgressBar::new_spinner());
            bar.set_style(progress_style("{spinner} {msg} {elapsed}"));
            bar.enable_steady_tick(TICK);
            (StepProgress::default(), bar)
        });
        if let Some(name) = &event.name {
            name.clone_into(&mut step.name);
            step.started = parse_time(&event.started);
            bar.set_message(step.name.clone());
        } else if let Some(text) = event_log_text(event) {
            step.append_log(&text);
            let last = step.last_lines.back().map(|line| line.trim().to_owned()).unwrap_or_default();
            bar.set_message(format!("{} | {last}", step.name));
        } else if let Some(finished) = &event.finished {
            let took = step.elapsed_seconds(finished);
            let error = event.error.as_str();
            error.clone_into(&mut step.error);
            bar.set_style(progress_style("{msg}"));
            bar.finish_with_message(match (error.is_empty(), event.cached) {
                (false, _) => format!("x {} failed after {took:.1}s", step.name),
                (true, true) => format!("= {} CACHED", step.name),
                (true, false) => format!("= {} {took:.1}s", step.name),
            });
        } else if let Some(layer) = &event.transfer {
            let current = event.current as f64;
            let total = event.total as f64;
            let share = if total > 0.0 { format!(" {:.0}%", current * 100.0 / total) } else { String::new() };
            let what = event.what.as_str();
            bar.set_message(format!("{} | {layer} {what}{share}", step.name));
        }
    }

    /// Stops updating the display, and returns the failure summary of the failed step, if any.
    pub(crate) fn finish(&self) -> Option<String> {
        for (_, bar) in self.steps.values().filter(|(_, bar)| !bar.is_finished()) {
            bar.abandon();
        }
        self.steps.values().map(|(step, _)| step.format_failure()).find(|text| !text.is_empty())
    }
}

/// Reads the event in a line of the response. Lines of other kinds give an event without a step, which is not shown.
pub(crate) fn step_event(line: &Value) -> BuildStepEvent {
    decode(&line["aux"]).unwrap_or_default()
}

fn progress_style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_spinner())
}

fn parse_time(text: &str) -> Option<EventTimestamp> {
    DateTime::parse_from_rfc3339(text).ok()
}

fn event_log_text(event: &BuildStepEvent) -> Option<String> {
    let bytes = STANDARD.decode(event.log.as_ref()?).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;
    use serde_json::json;

    #[test]
    fn steps_are_printed_with_their_numbers_and_times() {
        let mut plain = PlainProgress::default();
        let at = |second: u32| format!("2026-01-01T00:00:{second:02}Z");
        let mut show = |event| plain.format_event(&decode_test_json(event));
        assert_eq!(show(json!({"Step": 7, "Name": "[1/2] FROM a", "Started": at(0)})), "#1 [1/2] FROM a\n");
        assert_eq!(show(json!({"Step": 7, "Finished": at(1), "Cached": true, "Error": ""})), "#1 CACHED\n\n");
        assert_eq!(show(json!({"Step": 8, "Name": "[2/2] RUN x", "Started": at(1)})), "#2 [2/2] RUN x\n");
        let log = STANDARD.encode("one\ntwo\n");
        assert_eq!(show(json!({"Step": 8, "Log": log, "At": at(3)})), "#2 2.000 one\n#2 2.000 two\n");
        assert_eq!(show(json!({"Step": 8, "Finished": at(4), "Error": "no"})), "#2 ERROR: no\n\n");
        assert_eq!(show(json!({"ID": "sha256:1"})), "");
        assert_eq!(failure_summary(&plain).unwrap(), "------\n > [2/2] RUN x:\none\ntwo\n------\n");
    }
}
