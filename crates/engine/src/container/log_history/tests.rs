use super::files::Piece;
use super::pieces::PIECE_BYTES;
use super::search::Search;
use super::*;
use crate::container::LogPattern;
use rand::Rng;
use serde_json::json;
use skep_model::Timestamp;
use skep_model::task::{SERVICE_ID_LABEL, TASK_NAME_LABEL};
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::time::UNIX_EPOCH;

const DAY: Duration = Duration::from_secs(24 * 3600);
const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);
const ROOMY: Disk = Disk { size_bytes: 100 << 30, free_bytes: 50 << 30 };
const ALL: LogOptions =
    LogOptions { stdout: true, stderr: true, follow: false, since: None, until: None, tail: None, pattern: None };

struct Host {
    root: tempfile::TempDir,
    history: LogHistory,
}

fn container(service: &str, task: &str) -> Arc<ContainerInfo> {
    let mut info = ContainerInfo { id: task.into(), ..ContainerInfo::default() };
    info.config.labels.insert(SERVICE_ID_LABEL.into(), service.into());
    info.config.labels.insert(TASK_NAME_LABEL.into(), format!("my.web.1.{task}"));
    Arc::new(info)
}

impl Host {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        Self { history: LogHistory::new(root.path(), WEEK), root }
    }

    /// Removes a task's container. `files` are those of its log, oldest first, with the time and text of each line.
    fn remove(&self, service: &str, task: &str, files: &[&[(i64, &str)]]) {
        let directory = tempfile::tempdir_in(&self.root).unwrap();
        for (age, lines) in files.iter().rev().enumerate() {
            let entry = |(at, text): &(i64, &str)| {
                let stream = if text.starts_with("error") { "stderr" } else { "stdout" };
                format!("{}\n", json!({"log": text, "stream": stream, "time": Timestamp(*at).to_rfc3339()}))
            };
            let name = if age == 0 { "log".to_owned() } else { format!("log.{age}") };
            std::fs::write(directory.path().join(name), String::from_iter(lines.iter().map(entry)) + "{\"torn")
                .unwrap();
        }
        self.history.keep(&container(service, task), &directory.path().join("log")).unwrap();
    }

    fn round(&self, now: Timestamp, disk: Disk) -> Result<()> {
        Upkeep::new(self.history.directory.clone(), WEEK).run_round(now, &|_| Ok(disk))
    }

    fn search(&self, task: Option<&str>, options: &LogOptions) -> (String, Result<()>) {
        let mut text = String::new();
        let search = Search { directory: &self.history.directory, services: &["web".into(), "db".into()], task };
        let outcome = search.run(options, &|| true, |kept| {
            text.push_str(std::str::from_utf8(&kept.line.data).unwrap());
            true
        });
        (text, outcome)
    }

    fn read(&self, options: &LogOptions) -> String {
        let (text, outcome) = self.search(None, options);
        outcome.unwrap();
        text
    }

    fn pieces(&self) -> Vec<(Piece, PathBuf)> {
        let directory = self.history.directory.join("web");
        let names = list_names(&directory).unwrap();
        names.iter().filter_map(|name| Some((Piece::parse("web", name)?, directory.join(name)))).collect()
    }
}

fn grep(pattern: &str) -> LogOptions {
    LogOptions { pattern: Some(LogPattern::new(pattern).unwrap()), ..ALL }
}

fn noise(bytes: usize) -> String {
    let mut random = vec![0; bytes];
    rand::rng().fill_bytes(&mut random);
    hex::encode(random)
}

#[test]
fn lines_read_the_same_before_during_and_after_compression() {
    let host = Host::new();
    let first: &[&[(i64, &str)]] = &[&[(1, "a\n"), (4, "half ")], &[(4, "\"é\"\r\n"), (6, "error: f\n")]];
    host.remove("web", "t1", first);
    host.remove("db", "t2", &[&[(2, "b\n"), (5, "\n"), (7, "error: g\n")]]);
    host.remove("other", "t3", &[&[(3, "foreign\n")]]);
    let check = || {
        assert_eq!(host.read(&ALL), "a\nb\nhalf \"é\"\r\n\nerror: f\nerror: g\n");
        assert_eq!(host.read(&LogOptions { since: Some(Timestamp(2)), until: Some(Timestamp(3)), ..ALL }), "b\n");
        assert_eq!(host.read(&LogOptions { stdout: false, ..ALL }), "error: f\nerror: g\n");
        assert_eq!(host.read(&grep("^[ab]$|é\"$|stdout|1970")), "a\nb\n\"é\"\r\n");
        assert_eq!(host.read(&LogOptions { tail: Some(2), ..grep("^[abh]") }), "b\nhalf ");
        assert_eq!(host.search(Some("t2"), &ALL).0, "b\n\nerror: g\n");
    };
    check();
    host.round(skep_os::now(), ROOMY).unwrap();
    assert_eq!(host.pieces().len(), 2);
    check();
    // As after a crash between writing the pieces and removing their part.
    host.remove("web", "t1", first);
    check();
    host.round(skep_os::now(), ROOMY).unwrap();
    check();
}

#[test]
fn a_long_line_is_searched_whole() {
    let host = Host::new();
    let long = "a".repeat(16_384);
    host.remove("web", "t1", &[&[(1, &long), (2, "error\n"), (3, "b\n")]]);
    for _ in ["as a part", "as a piece"] {
        assert!(host.read(&grep("ab|error")) == format!("error\n{long}b\n"));
        host.round(skep_os::now(), ROOMY).unwrap();
    }
}

#[test]
fn a_damaged_piece_is_named_and_hides_no_other() {
    let host = Host::new();
    host.remove("web", "t1", &[&[(1, "one\n")]]);
    host.remove("db", "t2", &[&[(2, "two\n")]]);
    host.round(skep_os::now(), ROOMY).unwrap();
    let (piece, path) = host.pieces().remove(0);
    std::fs::write(&path, &std::fs::read(&path).unwrap()[..20]).unwrap();
    let (text, outcome) = host.search(None, &ALL);
    assert_eq!(text, "two\n");
    assert!(outcome.unwrap_err().message.contains(&piece.name()));
}

#[test]
fn a_month_stays_within_the_age_and_the_share_of_the_disk() {
    let disk = Disk { size_bytes: 40 << 20, free_bytes: 20 << 20 };
    for (daily_bytes, days_kept) in [(100, 7..=7), (500_000, 3..=4)] {
        let host = Host::new();
        let start = skep_os::now();
        for day in 0..30 {
            // Files get the real time, so each one is dated back by its age in the simulation.
            for (piece, path) in host.pieces() {
                let age = DAY * (day - u32::try_from(piece.times.end().0).unwrap());
                let modified = UNIX_EPOCH + start.duration_since(Timestamp(0)) - age;
                File::open(path).unwrap().set_modified(modified).unwrap();
            }
            host.remove("web", &format!("t{day}"), &[&[(day.into(), &noise(daily_bytes))]]);
            host.round(start, disk).unwrap();
            let bytes: u64 = host.pieces().iter().map(|(_, path)| path.metadata().unwrap().blocks() * 512).sum();
            assert!(bytes <= disk.size_bytes / 20, "{bytes} on day {day}");
        }
        let days = BTreeSet::from_iter(host.pieces().iter().map(|(piece, _)| piece.times.end().0));
        assert!(days_kept.contains(&days.len()), "{days:?}");
        assert!(days.iter().rev().copied().eq((0..30).rev().take(days.len())), "{days:?}");
    }
}

#[test]
fn a_log_that_is_larger_than_the_history_keeps_its_end() {
    let host = Host::new();
    let texts = [noise(PIECE_BYTES / 2), noise(PIECE_BYTES / 2)];
    host.remove("web", "t1", &[&[(1, &texts[0]), (2, &texts[1]), (3, "last words\n")]]);
    host.round(skep_os::now(), Disk { size_bytes: 60 << 20, ..ROOMY }).unwrap();
    assert!(host.read(&ALL) == format!("{}last words\n", texts[1]));
}

#[test]
fn a_full_disk_keeps_what_fits_uncompressed() {
    let host = Host::new();
    let full = Disk { size_bytes: 20 << 20, free_bytes: 0 };
    host.remove("web", "t1", &[&[(1, "before\n")]]);
    host.round(skep_os::now(), ROOMY).unwrap();
    host.remove("web", "t2", &[&[(2, "no space left\n")]]);
    host.round(skep_os::now(), full).unwrap_err();
    assert_eq!(host.read(&ALL), "before\nno space left\n");
    host.remove("db", "t3", &[&[(3, &noise(1 << 20))]]);
    host.round(skep_os::now(), full).unwrap_err();
    assert_eq!(host.read(&ALL), "before\nno space left\n");

    host.remove("web", "t4", &[&[(4, &noise(800_000))]]);
    host.round(skep_os::now(), ROOMY).unwrap();
    host.remove("db", "t5", &[&[(5, &(noise(200_000) + "\n")), (6, "last words\n")]]);
    host.round(skep_os::now(), full).unwrap_err();
    assert_eq!(host.read(&grep("^last|^before")), "last words\n");
}

#[test]
fn the_history_gives_way_as_the_disk_fills() {
    let limit = |size_gib: u64, free_mib: u64, held_mib: u64| {
        Disk { size_bytes: size_gib << 30, free_bytes: free_mib << 20 }.history_limit(held_mib << 20) >> 20
    };
    assert_eq!(
        [limit(1000, 500_000, 0), limit(20, 10_000, 0), limit(20, 100, 700), limit(20, 0, 40)],
        [5120, 1023, 200, 32]
    );
}

#[test]
fn a_forgotten_service_leaves_nothing_even_if_its_tasks_end_later() {
    let host = Host::new();
    host.remove("web", "t1", &[&[(1, "early\n")]]);
    host.remove("../db", "t0", &[&[(1, "forged\n")]]);
    let remaining = [container("web", "t2"), container("db", "t3")];
    assert_eq!(host.history.list_services(&remaining).unwrap(), ["db", "web"].map(String::from).into());
    host.history.forget("web", &remaining).unwrap();
    host.remove("web", "t2", &[&[(2, "late\n")]]);
    host.remove("db", "t3", &[&[(3, "other\n")]]);
    assert_eq!(host.read(&ALL), "other\n");
    assert!(host.history.forget("..", &[]).is_err());
    assert_eq!(list_names(host.root.path()).unwrap(), ["log-history"]);
}
