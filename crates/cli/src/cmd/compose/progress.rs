//! Reports the progress of a compose project's containers, networks, volumes and images on stderr. On a terminal each
//! of them has one line that updates in place; otherwise each change prints a new line.

use crate::flags::compose::OutputFlags;
use anyhow::{Result, anyhow};
use console::{Color, Style};
use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressState, ProgressStyle};
use serde_json::json;
use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

const TICK: Duration = Duration::from_millis(100);
/// The prefix of progress lines in a dry run.
const DRY_RUN: &str = " DRY-RUN MODE - ";

/// The process-wide progress state, so that callers need not pass a reporter around.
static REPORT: Mutex<ProgressReporter> = Mutex::new(ProgressReporter {
    kind: ProgressOutputMode::Plain,
    colors: ColorMode::Auto,
    verb: "",
    is_dry: false,
    live: None,
});

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProgressOutputMode {
    Plain,
    Tty,
    Json,
    Quiet,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ColorMode {
    Auto,
    Always,
    Never,
}

struct ProgressReporter {
    kind: ProgressOutputMode,
    colors: ColorMode,
    verb: &'static str,
    is_dry: bool,
    /// The terminal display whose progress lines update in place. It is created at the first status update, and set to
    /// `None` when other output needs the terminal.
    live: Option<LiveDisplay>,
}

/// Configures progress output from the flags, falling back to environment variables.
///
/// # Errors
/// The `--ansi` or `--progress` value is invalid.
pub(super) fn init_reporter(
    manner: &OutputFlags,
    verb: &'static str,
    variables: &BTreeMap<String, String>,
) -> Result<()> {
    let is_terminal = std::io::stderr().is_terminal();
    let mut report = lock_reporter();
    report.colors = choose_color_mode(manner, variables)?;
    report.kind = choose_output_mode(manner, variables, is_terminal && report.colors != ColorMode::Never)?;
    report.verb = verb;
    report.is_dry = manner.dry_run;
    Ok(())
}

fn flag_or_env<'a>(flag: &'a str, variables: &'a BTreeMap<String, String>, name: &str) -> &'a str {
    if flag.is_empty() { variables.get(name).map(String::as_str).unwrap_or_default() } else { flag }
}

fn choose_color_mode(manner: &OutputFlags, variables: &BTreeMap<String, String>) -> Result<ColorMode> {
    match flag_or_env(&manner.ansi, variables, "COMPOSE_ANSI") {
        _ if manner.no_ansi => Ok(ColorMode::Never),
        "" | "auto" => Ok(ColorMode::Auto),
        "always" => Ok(ColorMode::Always),
        "never" => Ok(ColorMode::Never),
        other => Err(anyhow!("unsupported --ansi value \"{other}\": auto, always or never")),
    }
}

fn choose_output_mode(
    manner: &OutputFlags,
    variables: &BTreeMap<String, String>,
    is_terminal: bool,
) -> Result<ProgressOutputMode> {
    match flag_or_env(&manner.progress, variables, "COMPOSE_PROGRESS") {
        "" | "auto" if is_terminal => Ok(ProgressOutputMode::Tty),
        "" | "auto" | "plain" => Ok(ProgressOutputMode::Plain),
        // Lines can change in place only on a terminal.
        "tty" => Ok(if is_terminal { ProgressOutputMode::Tty } else { ProgressOutputMode::Plain }),
        "json" => Ok(ProgressOutputMode::Json),
        "quiet" => Ok(ProgressOutputMode::Quiet),
        other => Err(anyhow!("unsupported --progress value \"{other}\": auto, tty, plain, json or quiet")),
    }
}

/// Whether the containers' names are coloured on standard output.
pub(super) fn has_colors() -> bool {
    match lock_reporter().colors {
        ColorMode::Always => true,
        ColorMode::Never => false,
        ColorMode::Auto => {
            crate::terminal::output_is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
        }
    }
}

/// Suppresses all further output except warnings.
pub(super) fn set_quiet() {
    lock_reporter().kind = ProgressOutputMode::Quiet;
}

/// Shows a progress line such as `Container shop-web-1 Starting`, made of the object type (`object`), its `name` and
/// its status (`what`).
pub(super) fn report_status(object: &str, name: &str, what: &str) {
    let mut report = lock_reporter();
    let dry = if report.is_dry { DRY_RUN } else { "" };
    match report.kind {
        ProgressOutputMode::Quiet => {}
        ProgressOutputMode::Plain => eprintln!("{dry} {object} {name}  {what}"),
        ProgressOutputMode::Json => eprintln!(
            "{}",
            json!({"id": format!("{object} {name}"), "status": parse_phase(what).as_str(), "text": what, "dry-run": report.is_dry})
        ),
        ProgressOutputMode::Tty => {
            let verb = report.verb;
            report
                .live
                .get_or_insert_with(|| LiveDisplay::new(verb))
                .show_status(&format!("{dry}{object} {name}"), what);
        }
    }
}

/// Prints an object's status after ending the display that updates in place. Call this before an operation that prints
/// its own progress to the terminal.
pub(super) fn end_live_display_and_report(object: &str, name: &str, what: &str) {
    end_live_display();
    let is_terminal = lock_reporter().kind == ProgressOutputMode::Tty;
    if is_terminal {
        eprintln!("{} {object} {name}  {what}", if lock_reporter().is_dry { DRY_RUN } else { "" });
    } else {
        report_status(object, name, what);
    }
}

/// Prints a general message, such as a warning, among the progress lines.
pub(super) fn print_message(text: &str) {
    match &lock_reporter().live {
        Some(live) => {
            // As with `eprintln!`, a failed write to the terminal cannot be reported.
            let _ = live.bars.println(text);
        }
        None => eprintln!("{text}"),
    }
}

/// Ends the live display, leaving its lines on screen, so that other output can follow.
pub(super) fn end_live_display() {
    if let Some(live) = lock_reporter().live.take() {
        live.finish();
    }
}

fn lock_reporter() -> MutexGuard<'static, ProgressReporter> {
    REPORT.lock().unwrap_or_else(PoisonError::into_inner)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProgressPhase {
    Working,
    Done,
    Failed,
}

impl ProgressPhase {
    fn as_str(self) -> &'static str {
        match self {
            Self::Working => "Working",
            Self::Done => "Done",
            Self::Failed => "Error",
        }
    }

    fn symbol(self) -> &'static str {
        match self {
            Self::Working => "",
            Self::Done => "✔",
            Self::Failed => "✘",
        }
    }

    fn color(self) -> Color {
        match self {
            Self::Working => Color::Cyan,
            Self::Done => Color::Green,
            Self::Failed => Color::Red,
        }
    }
}

/// Maps a status word, such as `Starting` or `Started`, to its progress phase.
fn parse_phase(what: &str) -> ProgressPhase {
    match what {
        "Error" => ProgressPhase::Failed,
        "Running" => ProgressPhase::Done,
        "Recreate" => ProgressPhase::Working,
        what if what.ends_with("ing") => ProgressPhase::Working,
        _ => ProgressPhase::Done,
    }
}

/// The live terminal display, whose lines update in place.
struct LiveDisplay {
    bars: MultiProgress,
    verb: &'static str,
    title: ProgressBar,
    objects: BTreeMap<String, ProgressLine>,
    /// The width of the longest object name, in characters.
    width: usize,
}

struct ProgressLine {
    bar: ProgressBar,
    phase: ProgressPhase,
    what: String,
}

impl LiveDisplay {
    fn new(verb: &'static str) -> Self {
        let bars = MultiProgress::with_draw_target(ProgressDrawTarget::stderr());
        let title = bars.add(ProgressBar::new_spinner());
        title.set_style(progress_style("{msg}"));
        // An empty line would not be counted on redraw.
        title.set_message(format!("[+] {verb}"));
        Self { bars, verb, title, objects: BTreeMap::new(), width: 0 }
    }

    fn show_status(&mut self, object: &str, what: &str) {
        let phase = parse_phase(what);
        let line = self.objects.entry(object.to_owned()).or_insert_with(|| {
            let bar = self.bars.add(ProgressBar::new_spinner());
            ProgressLine { bar, phase: ProgressPhase::Done, what: String::new() }
        });
        let before = std::mem::replace(&mut line.phase, phase);
        what.clone_into(&mut line.what);
        let painted = |text: &str| Style::new().for_stderr().fg(phase.color()).apply_to(text).to_string();
        if phase != ProgressPhase::Working {
            line.bar.disable_steady_tick();
            let took = format!("{:.1}s", line.bar.elapsed().as_secs_f64());
            line.bar.set_style(progress_style(&format!(" {} {{wide_msg}} {took}", painted(phase.symbol()))));
        } else if before != ProgressPhase::Working {
            line.bar.set_style(progress_style(&format!(" {} {{wide_msg}} {{took}}", painted("{spinner}"))));
            line.bar.enable_steady_tick(TICK);
        }
        let width = self.width.max(object.chars().count());
        if width > self.width {
            self.width = width;
            self.objects.iter().for_each(|(object, line)| line.redraw(object, width));
        } else if let Some(line) = self.objects.get(object) {
            line.redraw(object, width);
        }
        let done = self.objects.values().filter(|line| line.phase == ProgressPhase::Done).count();
        self.title.set_message(format!("[+] {} {done}/{}", self.verb, self.objects.len()));
    }

    fn finish(self) {
        for bar in std::iter::once(&self.title).chain(self.objects.values().map(|line| &line.bar)) {
            bar.abandon();
        }
    }
}

impl ProgressLine {
    fn redraw(&self, object: &str, width: usize) {
        let what = Style::new().for_stderr().fg(self.phase.color()).apply_to(&self.what);
        self.bar.set_message(format!("{object:width$} {what}"));
    }
}

fn progress_style(template: &str) -> ProgressStyle {
    let took = |state: &ProgressState, out: &mut dyn std::fmt::Write| {
        // If formatting fails, the line is shown without its elapsed time.
        let _ = write!(out, "{:.1}s", state.elapsed().as_secs_f64());
    };
    let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_spinner());
    style.with_key("took", took)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(progress: &str, variable: &str, is_terminal: bool, expect: Option<ProgressOutputMode>) {
        let manner = OutputFlags { progress: progress.into(), ..OutputFlags::default() };
        let variables = BTreeMap::from([("COMPOSE_PROGRESS".to_owned(), variable.to_owned())]);
        assert_eq!(
            choose_output_mode(&manner, &variables, is_terminal).ok(),
            expect,
            "{progress} {variable} {is_terminal}"
        );
    }

    #[test]
    fn a_flag_wins_over_a_variable_and_both_over_the_terminal() {
        check("", "", true, Some(ProgressOutputMode::Tty));
        check("", "", false, Some(ProgressOutputMode::Plain));
        check("", "plain", true, Some(ProgressOutputMode::Plain));
        check("quiet", "plain", true, Some(ProgressOutputMode::Quiet));
        check("tty", "", false, Some(ProgressOutputMode::Plain));
        check("rainbow", "", true, None);
    }

    #[test]
    fn status_words_show_the_progress_of_an_object() {
        for (what, expect) in [
            ("Creating", ProgressPhase::Working),
            ("Recreate", ProgressPhase::Working),
            ("Running", ProgressPhase::Done),
            ("Started", ProgressPhase::Done),
            ("Skipped - No image to be pulled", ProgressPhase::Done),
            ("Error", ProgressPhase::Failed),
        ] {
            assert_eq!(parse_phase(what), expect, "{what}");
        }
    }

    #[test]
    fn colours_are_a_matter_of_ansi() {
        let of = |ansi: &str, no_ansi| {
            let manner = OutputFlags { ansi: ansi.into(), no_ansi, ..OutputFlags::default() };
            choose_color_mode(&manner, &BTreeMap::from([("COMPOSE_ANSI".to_owned(), "never".to_owned())])).ok()
        };
        assert_eq!(
            [of("", false), of("always", false), of("always", true), of("blue", false)],
            [Some(ColorMode::Never), Some(ColorMode::Always), Some(ColorMode::Never), None]
        );
    }
}
