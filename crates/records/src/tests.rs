#![allow(clippy::unwrap_used, reason = "a test's unwrap is its assertion")]

use super::*;
use std::fs;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// Longer than any write takes, even on a busy machine.
const DEADLINE: Duration = Duration::from_secs(60);

fn settings() -> DatabaseSettings {
    DatabaseSettings {
        tables: &["records", "meta"],
        cache_bytes: 1024 * 1024,
        segment_bytes: 256 * 1024,
        changes_per_flush: 16,
        reopens_after_errors: false,
    }
}

fn put(key: impl AsRef<[u8]>, value: impl Into<Vec<u8>>) -> KeyValueChange {
    KeyValueChange::Put { table: 0, key: key.as_ref().to_vec(), value: value.into() }
}

async fn keys(records: &KeyValueStore) -> Vec<Vec<u8>> {
    records.read(|view| view.range(0, b"", &[0xff])?.map(|item| Ok(item?.0)).collect()).await.unwrap()
}

#[tokio::test]
async fn what_was_written_is_there_after_a_reopen() {
    let dir = tempfile::tempdir().unwrap();
    let records = KeyValueStore::open(dir.path(), settings()).unwrap();
    records.write_durably(|_| Ok(vec![put("a", "1"), put("b", "2"), put("c", "3")])).await.unwrap();
    records.write_durably(|_| Ok(vec![KeyValueChange::Remove { table: 0, key: b"b".to_vec() }])).await.unwrap();
    drop(records);
    let records = KeyValueStore::open(dir.path(), settings()).unwrap();
    assert_eq!(keys(&records).await, [b"a", b"c"]);
    assert_eq!(records.read(|view| view.get(0, b"c")).await.unwrap(), Some(b"3".to_vec()));
}

#[tokio::test]
async fn a_change_sees_all_before_it() {
    let dir = tempfile::tempdir().unwrap();
    let records = KeyValueStore::open(dir.path(), settings()).unwrap();
    for _ in 0..100 {
        let count = |view: &DatabaseReader<'_>| {
            let count = view.get(1, b"count")?.map_or(0, |bytes| bytes[0]);
            Ok(vec![KeyValueChange::Put { table: 1, key: b"count".to_vec(), value: vec![count + 1] }])
        };
        records.queue_write(count, None).await;
    }
    assert_eq!(records.read(|view| view.get(1, b"count")).await.unwrap(), Some(vec![100]));
}

/// Two databases in one process, as a manager has them: one grows and shrinks like a log, so that
/// sled truncates its file all the time, while hundreds of tasks write to the other.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn many_writers_and_a_log_that_is_truncated_never_stand_still() {
    let log_dir = tempfile::tempdir().unwrap();
    let tasks_dir = tempfile::tempdir().unwrap();
    let log = KeyValueStore::open(log_dir.path(), settings()).unwrap();
    let lonely =
        DatabaseSettings { changes_per_flush: 1, reopens_after_errors: true, segment_bytes: 512 * 1024, ..settings() };
    let tasks = KeyValueStore::open(tasks_dir.path(), lonely).unwrap();
    let written = Arc::new(AtomicUsize::new(0));
    let writers: Vec<_> = (0..200u32)
        .map(|number| {
            let tasks = tasks.clone();
            let written = written.clone();
            tokio::spawn(async move {
                for round in 0..10u8 {
                    let record = put(number.to_be_bytes(), vec![round; 3000]);
                    tasks.write_durably(move |_| Ok(vec![record])).await.unwrap();
                    written.fetch_add(1, Ordering::Relaxed);
                }
                tasks
                    .write_durably(move |_| {
                        Ok(vec![KeyValueChange::Remove { table: 0, key: number.to_be_bytes().to_vec() }])
                    })
                    .await
            })
        })
        .collect();
    let grow_and_shrink = async {
        for round in 0..20u32 {
            let grown = (0..500u32).map(|index| put((round * 500 + index).to_be_bytes(), vec![7; 2048])).collect();
            log.write_durably(move |_| Ok(grown)).await.unwrap();
            let all = |view: &DatabaseReader<'_>| {
                let items = view.range(0, b"", &[0xff])?;
                items.map(|item| Ok(KeyValueChange::Remove { table: 0, key: item?.0 })).collect()
            };
            log.write_durably(all).await.unwrap();
        }
    };
    tokio::time::timeout(DEADLINE, grow_and_shrink).await.expect("the log is written");
    for writer in writers {
        tokio::time::timeout(DEADLINE, writer).await.expect("every record is written").unwrap().unwrap();
    }
    assert_eq!(written.load(Ordering::Relaxed), 2000);
    assert!(keys(&tasks).await.is_empty() && keys(&log).await.is_empty());
}

#[tokio::test]
async fn an_unfinished_summary_of_a_crash_is_no_damage() {
    let dir = tempfile::tempdir().unwrap();
    let records = KeyValueStore::open(dir.path(), settings()).unwrap();
    records.write_durably(|_| Ok(vec![put("a", "1")])).await.unwrap();
    drop(records);
    fs::write(dir.path().join("snap.0000000000FFFFFF.generating"), "").unwrap();
    let records = KeyValueStore::open(dir.path(), settings()).unwrap();
    assert_eq!(keys(&records).await, [b"a"]);
}

/// Creates a closed, intact database holding the values of 20 rounds.
async fn filled() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let records = KeyValueStore::open(dir.path(), settings()).unwrap();
    for round in 0..20u8 {
        let many = (0..100u8).map(|key| put([key], vec![round; 2000]));
        let promise = KeyValueChange::Put { table: 1, key: b"round".into(), value: vec![round] };
        let changes = many.chain([promise]).collect();
        records.write_durably(move |_| Ok(changes)).await.unwrap();
    }
    let mut closed = records.subscribe_to_database_close();
    drop(records);
    let _ = closed.changed().await;
    dir
}

/// Returns whether the last table holds the latest value, or `None` if the database is reported as damaged.
async fn newest(dir: &tempfile::TempDir) -> Option<bool> {
    match KeyValueStore::open(dir.path(), settings()) {
        Ok(records) => Some(records.read(|view| view.get(1, b"round")).await.unwrap() == Some(vec![19])),
        Err(error) => {
            assert!(matches!(&error, OpenError::Damaged { .. }), "{error}");
            assert!(error.to_string().contains(&dir.path().display().to_string()), "{error}");
            None
        }
    }
}

#[tokio::test]
async fn a_file_that_lost_its_end_is_not_taken_for_an_older_one() {
    assert_eq!(newest(&filled().await).await, Some(true));
    for tenths in 0..10 {
        let dir = filled().await;
        let file = fs::OpenOptions::new().write(true).open(dir.path().join("db")).unwrap();
        file.set_len(file.metadata().unwrap().len() * tenths / 10).unwrap();
        assert_ne!(newest(&dir).await, Some(false), "{tenths} tenths");
    }
}

#[tokio::test]
async fn what_was_written_over_is_found_or_harmless() {
    for twentieth in 0..20 {
        let dir = filled().await;
        let file = fs::OpenOptions::new().write(true).open(dir.path().join("db")).unwrap();
        let at = file.metadata().unwrap().len() * twentieth / 20;
        std::os::unix::fs::FileExt::write_all_at(&file, &[0x5a; 16], at).unwrap();
        assert_ne!(newest(&dir).await, Some(false), "{twentieth} twentieths");
    }
}

#[tokio::test]
async fn a_database_without_its_number_is_taken_as_it_is() {
    let dir = filled().await;
    fs::write(dir.path().join("newest"), "nonsense").unwrap();
    assert_eq!(newest(&dir).await, Some(true));
    fs::remove_file(dir.path().join("newest")).unwrap();
    assert_eq!(newest(&dir).await, Some(true));
}

#[tokio::test]
async fn damaged_settings_cost_nothing() {
    for length in [0, 5, 30, 45] {
        let dir = filled().await;
        let file = dir.path().join("conf");
        let whole = fs::read(&file).unwrap();
        fs::write(&file, &whole[..length]).unwrap();
        assert_eq!(newest(&dir).await, Some(true), "{length}");
        assert_eq!(fs::read(&file).unwrap(), whole);
    }
}
