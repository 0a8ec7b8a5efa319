//! What uses this node's disk: `GET /skep/disk`.

use crate::backend::ApiBackend;
use crate::error::{HandlerResult, ok_json};
use axum::extract::State;
use skep_api_types::disk::{ContainerLog, DiskReport};
use skep_engine::DiskUser;
use skep_fs::dedicated_thread;
use skep_units::size::format_decimal;
use std::cmp::Reverse;

const NAMED_USERS_MAX: usize = 5;

pub(crate) async fn get_disk_report(State(backend): State<ApiBackend>) -> HandlerResult {
    ok_json(&dedicated_thread::spawn_and_wait("disk", move || Ok(build_report(&backend))).await?)
}

/// Serves the leader's alerts, which need no list of this node's containers.
pub(crate) async fn get_largest_users(State(backend): State<ApiBackend>) -> HandlerResult {
    ok_json(&dedicated_thread::spawn_and_wait("disk", move || Ok(rank(backend.engine.measure_disk_users()))).await?)
}

fn build_report(backend: &ApiBackend) -> DiskReport {
    let engine = &backend.engine;
    let mut report = rank(engine.measure_disk_users());
    report.lacks_log_limit = engine.lacks_log_limit();
    report.lacks_image_pruning = backend.system.borrow().lacks_image_pruning;
    for info in engine.list_containers() {
        let is_running = info.state.status.is_running();
        let size = i64::try_from(engine.log_bytes(&info)).unwrap_or(i64::MAX);
        report.logs.push(ContainerLog { name: info.name.clone(), is_running, size });
        if is_running && engine.is_stored_in_memory(&info) {
            report.in_memory.push(info.name.clone());
        }
    }
    report
}

fn rank(mut users: Vec<DiskUser>) -> DiskReport {
    let mut report = DiskReport::default();
    users.sort_by_key(|user| Reverse(user.bytes));
    for user in users.iter().filter(|user| user.bytes > 0).take(NAMED_USERS_MAX) {
        report.largest.push(describe(user, &format_decimal(user.bytes as f64)));
    }
    // The uncounted files are most likely where there were too many to count.
    users.sort_by_key(|user| Reverse((user.is_partial, user.files)));
    for user in users.iter().filter(|user| user.files > 0).take(NAMED_USERS_MAX) {
        report.most_files.push(describe(user, &format!("{} files", user.files)));
    }
    report
}

fn describe(user: &DiskUser, amount: &str) -> String {
    format!("{} ({}{amount})", user.name, if user.is_partial { "at least " } else { "" })
}
