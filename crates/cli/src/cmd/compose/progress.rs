//! Progress output for a project's objects, written to stderr. On a terminal each object has one line that updates in
//! place. Otherwise each change prints a line.

use crate::flags::compose::Manner;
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
static REPORT: Mutex<Report> =
    Mutex::new(Report { kind: Kind::Plain, colors: Colors::Auto, verb: "", is_dry: false, live: None });

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Plain,
    Tty,
    Json,
    Quiet,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Colors {
    Auto,
    Always,
    Never,
}

struct Report {
    kind: Kind,
    colors: Colors,
    verb: &'static str,
    is_dry: bool,
    /// The live terminal display. It exists from the first update until other output needs the terminal.
    live: Option<Live>,
}

/// Configures progress output from the flags, falling back to environment variables.
///
/// # Errors
/// The `--ansi` or `--progress` value is invalid.
pub(super) fn begin(manner: &Manner, verb: &'static str, variables: &BTreeMap<String, String>) -> Result<()> {
    let is_terminal = std::io::stderr().is_terminal();
    let mut report = report();
    report.colors = colors_of(manner, variables)?;
    report.kind = kind_of(manner, variables, is_terminal && report.colors != Colors::Never)?;
    report.verb = verb;
    report.is_dry = manner.dry_run;
    Ok(())
}

fn flag_or_env<'a>(flag: &'a str, variables: &'a BTreeMap<String, String>, name: &str) -> &'a str {
    if flag.is_empty() { variables.get(name).map(String::as_str).unwrap_or_default() } else { flag }
}

fn colors_of(manner: &Manner, variables: &BTreeMap<String, String>) -> Result<Colors> {
    match flag_or_env(&manner.ansi, variables, "COMPOSE_ANSI") {
        _ if manner.no_ansi => Ok(Colors::Never),
        "" | "auto" => Ok(Colors::Auto),
        "always" => Ok(Colors::Always),
        "never" => Ok(Colors::Never),
        other => Err(anyhow!("unsupported --ansi value \"{other}\": auto, always or never")),
    }
}

fn kind_of(manner: &Manner, variables: &BTreeMap<String, String>, is_terminal: bool) -> Result<Kind> {
    match flag_or_env(&manner.progress, variables, "COMPOSE_PROGRESS") {
        "" | "auto" if is_terminal => Ok(Kind::Tty),
        "" | "auto" | "plain" => Ok(Kind::Plain),
        // Lines can change in place only on a terminal.
        "tty" => Ok(if is_terminal { Kind::Tty } else { Kind::Plain }),
        "json" => Ok(Kind::Json),
        "quiet" => Ok(Kind::Quiet),
        other => Err(anyhow!("unsupported --progress value \"{other}\": auto, tty, plain, json or quiet")),
    }
}

/// Whether the containers' names are coloured on standard output.
pub(super) fn has_colors() -> bool {
    match report().colors {
        Colors::Always => true,
        Colors::Never => false,
        Colors::Auto => {
            crate::terminal::output_is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
        }
    }
}

/// Suppresses all further output except warnings.
pub(super) fn set_quiet() {
    report().kind = Kind::Quiet;
}

/// Reports an object's state, for example `Container`, `shop-web-1`, `Starting`.
pub(super) fn report_status(object: &str, name: &str, what: &str) {
    let mut report = report();
    let dry = if report.is_dry { DRY_RUN } else { "" };
    match report.kind {
        Kind::Quiet => {}
        Kind::Plain => eprintln!("{dry} {object} {name}  {what}"),
        Kind::Json => eprintln!(
            "{}",
            json!({"id": format!("{object} {name}"), "status": phase(what).word(), "text": what, "dry-run": report.is_dry})
        ),
        Kind::Tty => {
            let verb = report.verb;
            report.live.get_or_insert_with(|| Live::new(verb)).show(&format!("{dry}{object} {name}"), what);
        }
    }
}

/// Ends the live display and reports an object's state, before an operation that prints its own progress.
pub(super) fn report_before_output(object: &str, name: &str, what: &str) {
    pause();
    let is_terminal = report().kind == Kind::Tty;
    if is_terminal {
        eprintln!("{} {object} {name}  {what}", if report().is_dry { DRY_RUN } else { "" });
    } else {
        report_status(object, name, what);
    }
}

/// Prints a line that belongs to no object, such as a warning.
pub(super) fn note(text: &str) {
    match &report().live {
        Some(live) => drop(live.bars.println(text)),
        None => eprintln!("{text}"),
    }
}

/// Ends the live display, leaving its lines on screen, so that other output can follow.
pub(super) fn pause() {
    if let Some(live) = report().live.take() {
        live.end();
    }
}

fn report() -> MutexGuard<'static, Report> {
    REPORT.lock().unwrap_or_else(PoisonError::into_inner)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Working,
    Done,
    Failed,
}

impl Phase {
    fn word(self) -> &'static str {
        match self {
            Self::Working => "Working",
            Self::Done => "Done",
            Self::Failed => "Error",
        }
    }

    fn sign(self) -> &'static str {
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

/// Returns the phase that a status word stands for.
fn phase(what: &str) -> Phase {
    match what {
        "Error" => Phase::Failed,
        "Running" => Phase::Done,
        "Recreate" => Phase::Working,
        what if what.ends_with("ing") => Phase::Working,
        _ => Phase::Done,
    }
}

/// The live terminal display, whose lines update in place.
struct Live {
    bars: MultiProgress,
    verb: &'static str,
    title: ProgressBar,
    objects: BTreeMap<String, Line>,
    /// The width of the longest object name, in characters.
    width: usize,
}

struct Line {
    bar: ProgressBar,
    phase: Phase,
    what: String,
}

impl Live {
    fn new(verb: &'static str) -> Self {
        let bars = MultiProgress::with_draw_target(ProgressDrawTarget::stderr());
        let title = bars.add(ProgressBar::new_spinner());
        title.set_style(style("{msg}"));
        // An empty line would not be counted on redraw.
        title.set_message(format!("[+] {verb}"));
        Self { bars, verb, title, objects: BTreeMap::new(), width: 0 }
    }

    fn show(&mut self, object: &str, what: &str) {
        let phase = phase(what);
        let line = self.objects.entry(object.to_owned()).or_insert_with(|| {
            let bar = self.bars.add(ProgressBar::new_spinner());
            Line { bar, phase: Phase::Done, what: String::new() }
        });
        let before = std::mem::replace(&mut line.phase, phase);
        what.clone_into(&mut line.what);
        let painted = |text: &str| Style::new().for_stderr().fg(phase.color()).apply_to(text).to_string();
        if phase != Phase::Working {
            line.bar.disable_steady_tick();
            let took = format!("{:.1}s", line.bar.elapsed().as_secs_f64());
            line.bar.set_style(style(&format!(" {} {{wide_msg}} {took}", painted(phase.sign()))));
        } else if before != Phase::Working {
            line.bar.set_style(style(&format!(" {} {{wide_msg}} {{took}}", painted("{spinner}"))));
            line.bar.enable_steady_tick(TICK);
        }
        let width = self.width.max(object.chars().count());
        if width > self.width {
            self.width = width;
            self.objects.iter().for_each(|(object, line)| line.write(object, width));
        } else if let Some(line) = self.objects.get(object) {
            line.write(object, width);
        }
        let done = self.objects.values().filter(|line| line.phase == Phase::Done).count();
        self.title.set_message(format!("[+] {} {done}/{}", self.verb, self.objects.len()));
    }

    fn end(self) {
        for bar in std::iter::once(&self.title).chain(self.objects.values().map(|line| &line.bar)) {
            bar.abandon();
        }
    }
}

impl Line {
    fn write(&self, object: &str, width: usize) {
        let what = Style::new().for_stderr().fg(self.phase.color()).apply_to(&self.what);
        self.bar.set_message(format!("{object:width$} {what}"));
    }
}

fn style(template: &str) -> ProgressStyle {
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

    fn check(progress: &str, variable: &str, is_terminal: bool, expect: Option<Kind>) {
        let manner = Manner { progress: progress.into(), ..Manner::default() };
        let variables = BTreeMap::from([("COMPOSE_PROGRESS".to_owned(), variable.to_owned())]);
        assert_eq!(kind_of(&manner, &variables, is_terminal).ok(), expect, "{progress} {variable} {is_terminal}");
    }

    #[test]
    fn a_flag_wins_over_a_variable_and_both_over_the_terminal() {
        check("", "", true, Some(Kind::Tty));
        check("", "", false, Some(Kind::Plain));
        check("", "plain", true, Some(Kind::Plain));
        check("quiet", "plain", true, Some(Kind::Quiet));
        check("tty", "", false, Some(Kind::Plain));
        check("rainbow", "", true, None);
    }

    #[test]
    fn words_tell_how_far_an_object_is() {
        for (what, expect) in [
            ("Creating", Phase::Working),
            ("Recreate", Phase::Working),
            ("Running", Phase::Done),
            ("Started", Phase::Done),
            ("Skipped - No image to be pulled", Phase::Done),
            ("Error", Phase::Failed),
        ] {
            assert_eq!(phase(what), expect, "{what}");
        }
    }

    #[test]
    fn colours_are_a_matter_of_ansi() {
        let of = |ansi: &str, no_ansi| {
            let manner = Manner { ansi: ansi.into(), no_ansi, ..Manner::default() };
            colors_of(&manner, &BTreeMap::from([("COMPOSE_ANSI".to_owned(), "never".to_owned())])).ok()
        };
        assert_eq!(
            [of("", false), of("always", false), of("always", true), of("blue", false)],
            [Some(Colors::Never), Some(Colors::Always), Some(Colors::Never), None]
        );
    }
}
