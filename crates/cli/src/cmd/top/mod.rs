//! `skep top` without a container: a live terminal dashboard of the swarm.

pub(super) mod own_command;
mod tables;

use crate::client::build_query_string;
use crate::terminal::{self, RawModeGuard};
use crate::{Client, CommandError, CommandResult, format, output};
use own_command::OwnCommand;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::io::{Write, stdin, stdout};
use std::time::Duration;
use tables::{DashboardSample, DashboardTable};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// Delay between the dashboard's first two samples. Two are needed before rates such as CPU usage can be shown.
const FIRST_SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// Interval for polling the keyboard. The dashboard polls because a thread that blocked on stdin would steal input from
/// a shell opened from the dashboard.
const KEY_POLL_INTERVAL: Duration = Duration::from_millis(30);
const KEYS: &str = "tab or 1-3: table   up/down: row   l: logs   s: shell   q: quit";

/// Guard that switches the terminal to the alternate screen and hides the cursor until dropped.
struct AlternateScreen {
    _raw: Option<RawModeGuard>,
}

impl AlternateScreen {
    fn enter() -> Self {
        draw_screen("\x1b[?1049h\x1b[?25l");
        Self { _raw: RawModeGuard::enter() }
    }
}

impl Drop for AlternateScreen {
    fn drop(&mut self) {
        draw_screen("\x1b[?25h\x1b[?1049l");
    }
}

fn draw_screen(text: &str) {
    // If the terminal is gone, reading keys ends the program anyway.
    let _ = stdout().write_all(text.as_bytes()).and_then(|()| stdout().flush());
}

struct DashboardView {
    tables: [DashboardTable; 3],
    tab: usize,
    /// The ID of the selected row, so that the selection survives reordering.
    chosen: String,
    /// The error from the last sample or command, if any.
    error: String,
}

pub(super) async fn run_dashboard(client: &Client, program: &OwnCommand) -> CommandResult {
    let first = fetch_dashboard_sample(client).await?;
    tokio::time::sleep(FIRST_SAMPLE_INTERVAL).await;
    let mut last = fetch_dashboard_sample(client).await?;
    let tab = if !last.is_manager { 2 } else { 1 };
    let mut view =
        DashboardView { tables: tables::build_tables(&first, &last), tab, chosen: String::new(), error: String::new() };
    if !(terminal::input_is_terminal() && terminal::output_is_terminal()) {
        print!("{}", view.tables.map(|table| format_table(&table)).join("\n"));
        return output::flush_stdout();
    }
    let (sender, mut samples) = mpsc::channel(1);
    let client = client.clone();
    tokio::spawn(async move {
        while let Ok(place) = sender.reserve().await {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            place.send(fetch_dashboard_sample(&client).await);
        }
    });
    // Catch SIGINT, so that Ctrl-C only stops the logs being followed.
    let _interrupts = signal(SignalKind::interrupt())?;
    let mut ends = signal(SignalKind::terminate())?;
    let mut screen = AlternateScreen::enter();
    let mut shown = String::new();
    loop {
        let picture = view.render_frame(terminal::size().unwrap_or((24, 80)));
        if picture != shown {
            draw_screen(&picture);
            shown = picture;
        }
        tokio::select! {
            _ = ends.recv() => return Ok(()),
            Some(next) = samples.recv() => match next {
                Ok(next) => {
                    view.tables = tables::build_tables(&last, &next);
                    view.error.clear();
                    last = next;
                }
                Err(failure) => view.error = failure.to_string().replace(char::is_control, " "),
            },
            () = tokio::time::sleep(KEY_POLL_INTERVAL) => {}
        }
        for key in read_key_presses()?.replace("\x1b[A", "k").replace("\x1b[B", "j").chars() {
            let Some(command) = view.handle_key_press(key) else { return Ok(()) };
            if !command.is_empty() {
                drop(screen);
                let status =
                    tokio::process::Command::new(&program.path).args(&program.flags).args(&command).status().await?;
                view.error = status
                    .code()
                    .filter(|code| *code != 0)
                    .map(|code| format!("skep {} exited with code {code}", command.join(" ")))
                    .unwrap_or_default();
                screen = AlternateScreen::enter();
                shown = String::new();
            }
        }
    }
}

async fn fetch_dashboard_sample(client: &Client) -> CommandResult<DashboardSample> {
    let load = client.get_decoded("/skep/load").await?;
    let nodes = match client.get_decoded("/nodes").await {
        Err(CommandError::Api(refusal)) if refusal.status == 503 => {
            return Ok(DashboardSample { load, ..DashboardSample::default() });
        }
        nodes => nodes?,
    };
    let tasks_path =
        format!("/tasks{}", build_query_string(&[("filters", r#"{"desired-state":["ready","running","complete"]}"#)]));
    let services = client.get_decoded("/services?status=true").await?;
    let tasks = client.get_decoded(&tasks_path).await?;
    Ok(DashboardSample { load, is_manager: true, nodes, services, tasks })
}

/// Returns pending keyboard input without blocking. If the terminal has closed, returns `q` so that the dashboard
/// quits.
fn read_key_presses() -> std::io::Result<String> {
    let input = stdin();
    let mut typed = [0; 64];
    if poll(&mut [PollFd::new(&input, PollFlags::IN)], Some(&Timespec::default())).unwrap_or(0) == 0 {
        return Ok(String::new());
    }
    let count = rustix::io::read(&input, &mut typed)?;
    Ok(if count == 0 { "q".into() } else { String::from_utf8_lossy(&typed[..count]).into_owned() })
}

fn format_table(table: &DashboardTable) -> String {
    let head: Vec<String> = table.head.iter().map(|title| (*title).to_owned()).collect();
    format::render_table(&head, &table.rows.iter().map(|row| row.cells.clone()).collect::<Vec<_>>())
}

impl DashboardView {
    fn selected_row_index(&self) -> usize {
        self.tables[self.tab].rows.iter().position(|row| row.id == self.chosen).unwrap_or(0)
    }

    /// Handles a key press in the dashboard. Returns `None` to quit. Otherwise returns the arguments of the CLI command
    /// to run, which shows the selected row's logs or opens a shell in it. The list is empty if the key runs no
    /// command.
    fn handle_key_press(&mut self, key: char) -> Option<Vec<String>> {
        let at = self.selected_row_index();
        let rows = &self.tables[self.tab].rows;
        let next = if key == 'j' { at + 1 } else { at.saturating_sub(1) };
        match (key, rows.get(at)) {
            ('q' | '\x03', _) => return None,
            ('l', Some(row)) => return Some(row.logs.clone()),
            ('s', Some(row)) => return Some(row.shell.clone()),
            ('j' | 'k', Some(row)) => self.chosen = rows.get(next).unwrap_or(row).id.clone(),
            ('\t', _) => self.tab = (self.tab + 1) % self.tables.len(),
            ('1'..='3', _) => self.tab = key as usize - '1' as usize,
            _ => {}
        }
        Some(Vec::new())
    }

    fn render_frame(&self, (height, width): (u16, u16)) -> String {
        let table = &self.tables[self.tab];
        let at = self.selected_row_index();
        let styled = |style: &str, line: &str| {
            format!("\x1b[{style}m{}\x1b[0m", console::truncate_str(line, usize::from(width).saturating_sub(1), ""))
        };
        let title = |(tab, table): (usize, &DashboardTable)| {
            let problems = table.rows.iter().filter(|row| row.has_problem).count();
            let title = format!(
                "{} {}{}",
                table.title,
                table.rows.len(),
                if problems > 0 { format!(", {problems} in trouble") } else { String::new() }
            );
            if tab == self.tab { format!("[{title}]") } else { format!(" {title} ") }
        };
        let text = format_table(table);
        let (head, rows) = text.split_once('\n').unwrap_or_default();
        let mut lines = vec![
            styled("1", &self.tables.iter().enumerate().map(title).collect::<Vec<_>>().join("  ")),
            styled("0", KEYS),
        ];
        lines.extend([styled("31", &self.error), styled("1", &format!("  {head}"))]);
        let room = usize::from(height).saturating_sub(lines.len()).max(1);
        for (number, (line, row)) in
            rows.lines().zip(&table.rows).enumerate().skip((at + 1).saturating_sub(room)).take(room)
        {
            let style = format!("{}{}", if row.has_problem { "31" } else { "0" }, if number == at { ";7" } else { "" });
            lines.push(styled(&style, &format!("{} {line}", if row.has_problem { '!' } else { ' ' })));
        }
        format!("\x1b[H{}\x1b[J", lines.join("\x1b[K\r\n"))
    }
}
