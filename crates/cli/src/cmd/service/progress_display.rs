//! Draws a service's progress on a terminal, with one bar per task.

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use skep_rollout::wait::progress::ServiceProgress;
use std::cell::RefCell;
use std::collections::BTreeMap;

/// Maximum number of task bars. Larger services only show the overall progress.
const BARS_MAX: usize = 20;

pub(super) struct ProgressDisplay {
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
    pub(super) fn new() -> Self {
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

    pub(super) fn show(&self, line: &str, progress: &ServiceProgress) {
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

    pub(super) fn show_stability_countdown(&self, line: &str) {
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
    use crate::response::decode_test_json;
    use serde_json::json;
    use skep_api_types::task::Task;
    use skep_rollout::wait::progress::compute_progress;

    #[test]
    fn a_slot_that_is_gone_loses_its_bar() {
        let running = |slot: u64| json!({"Slot": slot, "DesiredState": "running", "Status": {"State": "running"}});
        let display = ProgressDisplay::new();
        for (replicas, expect) in [(3, 3), (2, 2), (BARS_MAX as u64 + 1, 0)] {
            let service = decode_test_json(json!({"Spec": {"Mode": {"Replicated": {"Replicas": replicas}}}}));
            let tasks: Vec<Task> = decode_test_json((1..=replicas).map(running).collect());
            let progress = compute_progress(&service, tasks.iter());
            display.show("", &progress);
            assert_eq!(display.slots.borrow().len(), expect, "{replicas} replicas");
        }
    }
}
