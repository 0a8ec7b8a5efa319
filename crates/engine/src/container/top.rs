//! Implements `top`: lists a container's processes in the format of `ps`.

use crate::events::EventBus;
use crate::paths::EnginePaths;
use crate::sys::kernel_features::KernelFeatures;
use chrono::{Local, TimeZone};
use procfs::process::{Stat, Status};
use procfs::{CurrentSI, FromRead, KernelStats};
use skep_model::container::ContainerInfo;
use skep_model::{Error, Result};
use std::collections::BTreeMap;
use std::fs;

const TITLES: [&str; 8] = ["UID", "PID", "PPID", "C", "STIME", "TTY", "TIME", "CMD"];
/// Clock ticks per second in `/proc` (`USER_HZ`), which is fixed on Linux.
const TICKS_PER_SECOND: u64 = 100;

/// One process's data from `/proc`.
struct ProcessRow {
    uid: u32,
    pid: u32,
    parent: u32,
    start_s: i64,
    terminal: String,
    cpu_s: u64,
    run_s: i64,
    command: String,
    name: String,
    resident_kb: u64,
    memory_percent: f64,
    virtual_kb: u64,
    state: char,
}

pub(crate) fn list_container_processes(
    info: &ContainerInfo,
    ps_args: &str,
    kernel: &KernelFeatures,
    paths: &EnginePaths,
    events: &EventBus,
) -> Result<(Vec<String>, Vec<Vec<String>>)> {
    if !info.state.status.is_running() || info.state.pid == 0 {
        return Err(Error::conflict(format!("Container {} is not running", info.id)));
    }
    let (ps_args, sort_key) = split_off_long_options(ps_args);
    let columns = parse_ps_columns(&ps_args)?;
    events.emit_container_event(info, "top", &[]);
    let users = host_user_names();
    let boot_s = boot_time_secs();
    let pids = pids_in_cgroup(kernel, &paths.cgroup_path(info));
    let mut rows: Vec<ProcessRow> =
        pids.into_iter().filter_map(|pid| read_process_row(pid, boot_s, kernel.memory_bytes)).collect();
    sort_rows(&mut rows, sort_key.unwrap_or("pid"))?;
    let rows = rows.iter().map(|row| columns.iter().map(|column| format_cell(row, column, &users)).collect()).collect();
    Ok((columns.iter().map(|column| column_title(column)).collect(), rows))
}

/// Returns the PIDs in a cgroup and its descendants.
fn pids_in_cgroup(kernel: &KernelFeatures, cgroup_path: &str) -> Vec<u32> {
    let controller = ["pids", "memory", "cpu", "freezer"].iter().find(|name| kernel.controllers.contains(**name));
    let dir = kernel.cgroup_dir(controller.unwrap_or(&"pids"), cgroup_path);
    let mut pids: Vec<u32> = skep_fs::walk_tree(dir)
        .into_iter()
        .flatten()
        .filter(|entry| entry.file_name() == "cgroup.procs")
        .filter_map(|entry| fs::read_to_string(entry.path()).ok())
        .flat_map(|text| text.lines().filter_map(|line| line.parse().ok()).collect::<Vec<u32>>())
        .collect();
    pids.sort_unstable();
    pids
}

/// Returns `ps_args` without `--sort` and `--forest`, and the key of `--sort`. No tree is drawn for `--forest`.
fn split_off_long_options(ps_args: &str) -> (String, Option<&str>) {
    let mut kept = Vec::new();
    let mut sort_key = None;
    let mut words = ps_args.split_whitespace();
    while let Some(word) = words.next() {
        match word {
            "--forest" => {}
            "--sort" => sort_key = words.next(),
            _ if word.starts_with("--sort=") => sort_key = word.strip_prefix("--sort="),
            _ => kept.push(word),
        }
    }
    (kept.join(" "), sort_key)
}

/// Sorts by a column. A minus before its name reverses the order.
fn sort_rows(rows: &mut [ProcessRow], key: &str) -> Result<()> {
    match key.trim_start_matches(['+', '-']) {
        "pid" => rows.sort_by_key(|row| row.pid),
        "ppid" => rows.sort_by_key(|row| row.parent),
        "%cpu" | "pcpu" | "c" => rows.sort_by_key(cpu_percent),
        "%mem" | "pmem" | "rss" => rows.sort_by_key(|row| row.resident_kb),
        "vsz" => rows.sort_by_key(|row| row.virtual_kb),
        "time" | "cputime" => rows.sort_by_key(|row| row.cpu_s),
        "start" | "stime" | "start_time" => rows.sort_by_key(|row| row.start_s),
        _ => return Err(Error::invalid(format!("ps: cannot sort by {key}: use pid, ppid, %cpu, %mem, vsz or time"))),
    }
    if key.starts_with('-') {
        rows.reverse();
    }
    Ok(())
}

/// Returns the columns for common `ps` arguments: `-ef` (the default), `aux` and `-o a,b`, in any grouping.
fn parse_ps_columns(ps_args: &str) -> Result<Vec<String>> {
    const FULL: &str = "uid,pid,ppid,c,stime,tty,time,cmd";
    const USER: &str = "user,pid,%cpu,%mem,vsz,rss,tty,stat,start,time,command";
    let mut preset = if ps_args.trim().is_empty() { FULL } else { "pid,tty,time,cmd" };
    let mut chosen = Vec::new();
    let mut words = ps_args.split_whitespace();
    while let Some(word) = words.next() {
        let word = word.strip_prefix('-').unwrap_or(word);
        let (letters, list) = word.split_once('o').map_or((word, None), |(letters, list)| (letters, Some(list)));
        for letter in letters.chars() {
            match letter {
                'u' => preset = USER,
                'f' if preset != USER => preset = FULL,
                // These select processes or widen the output, and every process is always shown in full.
                'e' | 'A' | 'a' | 'x' | 'w' | 'f' => {}
                _ => return Err(Error::invalid(format!("ps: unsupported arguments: {ps_args}"))),
            }
        }
        chosen.extend(list.map(|list| if list.is_empty() { words.next().unwrap_or_default() } else { list }));
    }
    let lists = if chosen.is_empty() { vec![preset] } else { chosen };
    let names = lists.iter().flat_map(|list| list.split(',')).filter(|name| !name.is_empty());
    let columns: Vec<String> = names.map(str::to_lowercase).collect();
    if !columns.iter().any(|name| name == "pid") {
        return Err(Error::internal("Couldn't find PID field in ps output"));
    }
    Ok(columns)
}

fn column_title(column: &str) -> String {
    match column {
        "args" => "COMMAND".into(),
        "comm" => "COMMAND".into(),
        "stime" => TITLES[4].into(),
        "tty" => TITLES[5].into(),
        name => name.to_uppercase(),
    }
}

fn format_cell(row: &ProcessRow, column: &str, users: &BTreeMap<u32, String>) -> String {
    let user = || users.get(&row.uid).cloned().unwrap_or_else(|| row.uid.to_string());
    match column {
        "uid" | "user" | "euser" => user(),
        "pid" => row.pid.to_string(),
        "ppid" => row.parent.to_string(),
        "c" => cpu_percent(row).to_string(),
        "%cpu" | "pcpu" => format!("{}.0", cpu_percent(row)),
        "%mem" | "pmem" => format!("{:.1}", row.memory_percent),
        "stime" | "start" => format_start_time(row.start_s),
        "tty" => row.terminal.clone(),
        "time" => format_hms(row.cpu_s),
        "etime" => format_hms(u64::try_from(row.run_s).unwrap_or(0)),
        "cmd" | "args" | "command" => row.command.clone(),
        "comm" => row.name.clone(),
        "rss" => row.resident_kb.to_string(),
        "vsz" => row.virtual_kb.to_string(),
        "stat" | "s" => row.state.to_string(),
        _ => "-".into(),
    }
}

fn cpu_percent(row: &ProcessRow) -> u64 {
    let run = u64::try_from(row.run_s).unwrap_or(0).max(1);
    row.cpu_s * 100 / run
}

fn format_hms(seconds: u64) -> String {
    format!("{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60)
}

/// Formats a start time as the time of day if it is today, otherwise as the date.
fn format_start_time(start_s: i64) -> String {
    let Some(start) = Local.timestamp_opt(start_s, 0).single() else { return "?".into() };
    let today = Local::now().date_naive() == start.date_naive();
    start.format(if today { "%H:%M" } else { "%b%d" }).to_string()
}

/// Reads one process's row of the `top` output from `/proc`. Returns `None` if the process has exited since the
/// container's PIDs were listed.
fn read_process_row(pid: u32, boot_s: i64, host_memory_bytes: u64) -> Option<ProcessRow> {
    let stat = Stat::from_file(format!("/proc/{pid}/stat")).ok()?;
    let status = Status::from_file(format!("/proc/{pid}/status")).ok()?;
    // The `procfs` crate drops empty arguments and rejects those that are not UTF-8.
    let command = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let command = String::from_utf8_lossy(&command).trim_end_matches('\0').replace('\0', " ");
    let start_s = boot_s + i64::try_from(stat.starttime / TICKS_PER_SECOND).ok()?;
    let resident_kb = status.vmrss.unwrap_or(0);
    Some(ProcessRow {
        uid: status.ruid,
        pid,
        parent: u32::try_from(stat.ppid).ok()?,
        start_s,
        terminal: terminal_name(u64::try_from(stat.tty_nr).unwrap_or(0)),
        cpu_s: (stat.utime + stat.stime) / TICKS_PER_SECOND,
        run_s: (chrono::Utc::now().timestamp() - start_s).max(0),
        command: if command.is_empty() { format!("[{}]", stat.comm) } else { command },
        name: stat.comm,
        resident_kb,
        memory_percent: (resident_kb * 1024) as f64 * 100.0 / host_memory_bytes.max(1) as f64,
        virtual_kb: status.vmsize.unwrap_or(0),
        state: stat.state,
    })
}

fn terminal_name(device: u64) -> String {
    let major = (device >> 8) & 0xfff;
    let minor = (device & 0xff) | ((device >> 12) & 0xfff00);
    match major {
        136..=143 => format!("pts/{}", minor + (major - 136) * 256),
        4 if minor < 64 => format!("tty{minor}"),
        _ => "?".into(),
    }
}

/// Returns the boot time in Unix seconds. Used instead of `procfs::boot_time_secs`, which caches the value and so
/// misses changes of the clock.
fn boot_time_secs() -> i64 {
    let stats = KernelStats::current().inspect_err(|error| tracing::debug!(%error, "cannot read the boot time"));
    stats.map_or(0, |stats| i64::try_from(stats.btime).unwrap_or(0))
}

/// Returns the host's user names by UID, as `ps` on the host shows them.
fn host_user_names() -> BTreeMap<u32, String> {
    let text = fs::read("/etc/passwd").unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let parse = |line: &str| {
        let mut fields = line.split(':');
        let name = fields.next()?.to_owned();
        Some((fields.nth(1)?.parse().ok()?, name))
    };
    text.lines().filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_ps_arguments_choose_columns() {
        assert_eq!(parse_ps_columns("").unwrap().iter().map(|name| column_title(name)).collect::<Vec<_>>(), TITLES);
        assert_eq!(parse_ps_columns("-o pid,comm").unwrap(), ["pid", "comm"]);
        for spelling in ["-eopid,user", "-eo pid -o user", "axo pid,user"] {
            assert_eq!(parse_ps_columns(spelling).unwrap(), ["pid", "user"]);
        }
        assert_eq!(parse_ps_columns("waux").unwrap(), parse_ps_columns("-aux").unwrap());
        assert!(parse_ps_columns("-o comm").is_err());
        assert!(parse_ps_columns("--nonsense").is_err());
    }

    #[test]
    fn our_own_process_can_be_read() {
        let row = read_process_row(std::process::id(), boot_time_secs(), 1 << 30).unwrap();
        assert_eq!(row.pid, std::process::id());
        assert_eq!(format_hms(3725), "01:02:05");
    }
}
