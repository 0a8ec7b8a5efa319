//! Shows how far a node has downloaded a volume, and estimates the remaining time.

use crate::Session;
use skep_api_types::paths::encode_path_segment;
use skep_api_types::service::DownloadProgress;
use skep_units::duration::format_human_readable;
use skep_units::size::format_decimal;
use std::convert::Infallible;
use std::time::{Duration, Instant};

/// The lines of a long download come more and more seldom, because the leader stores them.
const INTERVAL_MIN: Duration = Duration::from_secs(2);
/// The first requests say little about the rate of a download.
const ESTIMATE_SHARE_MIN: f64 = 0.03;
const INTERVAL_MAX: Duration = Duration::from_secs(60);
/// Creating a file takes about as long as this much content.
const BYTES_PER_FILE: f64 = 8192.0;

/// Runs `request`, which has a node download `volume`, and prints the progress meanwhile.
pub async fn with_progress<T>(
    session: &dyn Session,
    node_id: &str,
    volume: &str,
    request: impl Future<Output = T>,
) -> T {
    tokio::select! {
        response = request => response,
        never = keep_printing(session, node_id, volume) => match never {},
    }
}

pub(super) fn download_path(node_id: &str, volume: &str) -> String {
    format!("/skep/nodes/{}/skep/volumes/{}/download", encode_path_segment(node_id), encode_path_segment(volume))
}

async fn keep_printing(session: &dyn Session, node_id: &str, volume: &str) -> Infallible {
    let began = Instant::now();
    let mut first = None;
    let mut last_share = None;
    loop {
        tokio::time::sleep((began.elapsed() / 10).clamp(INTERVAL_MIN, INTERVAL_MAX)).await;
        // The download has not begun, or the node is too old to tell. The request itself reports any other failure.
        let Ok(progress) = session.get::<DownloadProgress>(&download_path(node_id, volume)).await else { continue };
        if progress.total_files > 0 {
            let share = share_done(&progress);
            let (first_at, first_share) = *first.get_or_insert_with(|| (Instant::now(), share));
            // A range counts only once all of it has arrived, and the estimate would rise until then.
            let earlier_share = if last_share.replace(share) < Some(share) { first_share } else { share };
            session.notify(format!("{volume}: {}", describe(&progress, earlier_share, first_at.elapsed())));
        }
    }
}

fn share_done(progress: &DownloadProgress) -> f64 {
    let work = |files: u64, bytes: u64| files as f64 * BYTES_PER_FILE + bytes as f64;
    work(progress.files, progress.bytes) / work(progress.total_files, progress.total_bytes)
}

/// `earlier_share` was done `elapsed` ago.
fn describe(progress: &DownloadProgress, earlier_share: f64, elapsed: Duration) -> String {
    let share = share_done(progress);
    let [bytes, total_bytes] = [progress.bytes, progress.total_bytes].map(|bytes| format_decimal(bytes as f64));
    let DownloadProgress { files, total_files, .. } = progress;
    let done = format!("{}%, {files} of {total_files} files, {bytes} of {total_bytes}", (share * 100.0).floor());
    match Duration::try_from_secs_f64(elapsed.as_secs_f64() * (1.0 - share) / (share - earlier_share)) {
        _ if share >= 1.0 => format!("{done}, waiting for the disk"),
        Ok(_) if share - earlier_share < ESTIMATE_SHARE_MIN => done,
        Ok(left) => format!("{done}, {} left", format_human_readable(left).to_lowercase()),
        Err(_no_rate_yet) => done,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remaining_time_follows_from_the_rate_so_far() {
        let half = DownloadProgress {
            files: 5,
            bytes: 1_000_000,
            total_files: 10,
            total_bytes: 2_000_000,
            ..Default::default()
        };
        assert_eq!(describe(&half, 0.25, Duration::from_secs(90)), "50%, 5 of 10 files, 1MB of 2MB, 3 minutes left");
        assert_eq!(describe(&half, 0.49, Duration::from_secs(90)), "50%, 5 of 10 files, 1MB of 2MB");
    }
}
