//! Clients that each create configs through one manager, and list them through the next right after each write.

use super::MANAGERS;
use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use skep_conformance::{Cli, Lab, wait};
use skep_lab::history::{History, Read, Write};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between two writes of one client.
const PAUSE: Duration = Duration::from_millis(300);

/// The running clients of one round. They stop when this is dropped.
pub(super) struct ApiClients {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

struct Shared {
    /// The label of this round's configs. Reads filter by it, so that they do not grow with the rounds.
    label: String,
    epoch: Instant,
    stop: AtomicBool,
    history: Mutex<History>,
}

impl ApiClients {
    pub(super) fn start(lab: &Lab, round: usize, epoch: Instant) -> Self {
        let label = format!("round{round}");
        let shared = Arc::new(Shared { label, epoch, stop: AtomicBool::new(false), history: Mutex::default() });
        let threads = MANAGERS.map(|number| {
            let shared = Arc::clone(&shared);
            let next = number % MANAGERS.len() + 1;
            let writer = Cli::clone(lab.node(number));
            let reader = Cli::clone(lab.node(next));
            std::thread::spawn(move || {
                for sequence in (0_u64..).take_while(|_| !shared.stop.load(Ordering::Relaxed)) {
                    shared.write(&writer, format!("{}-h{number}-{sequence}", shared.label));
                    shared.read(&reader, next);
                    std::thread::sleep(PAUSE);
                }
            })
        });
        Self { shared, threads: threads.into() }
    }

    /// Waits for a further acknowledged write, and a further read without a stale warning from each manager.
    pub(super) fn wait_for_progress(&self) -> Result<()> {
        let now = self.shared.epoch.elapsed();
        wait::until("writes and reads", || {
            let history = self.shared.history.lock().unwrap();
            ensure!(history.writes.iter().any(|write| write.acknowledged > now), "no write is acknowledged");
            for manager in MANAGERS {
                let is_current = |read: &Read| read.manager == manager && read.begun > now && !read.is_marked_stale;
                ensure!(history.reads.iter().any(is_current), "h{manager} gives no current response");
            }
            Ok(())
        })
    }

    /// Stops the clients, and returns a history with their writes and reads.
    pub(super) fn finish(mut self) -> History {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.threads.drain(..).for_each(|thread| thread.join().unwrap());
        std::mem::take(&mut self.shared.history.lock().unwrap())
    }
}

impl Drop for ApiClients {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

impl Shared {
    /// Records the write if it is acknowledged. Any other write may or may not be applied.
    fn write(&self, client: &Cli, name: String) {
        let config = json!({"Name": name, "Labels": {&self.label: ""}, "Data": "eA=="});
        if let Ok((200..=299, _)) = client.request("POST", "/configs/create", Some(&config), RESPONSE_TIMEOUT) {
            self.history.lock().unwrap().writes.push(Write { name, acknowledged: self.epoch.elapsed() });
        }
    }

    /// Records the read if it succeeds. A manager that is down or demoted cannot respond.
    fn read(&self, client: &Cli, manager: usize) {
        let begun = self.epoch.elapsed();
        let path = format!("/configs?filters=%7B%22label%22%3A%5B%22{}%22%5D%7D", self.label);
        if let Ok((names, is_marked_stale)) = list(client, &path) {
            self.history.lock().unwrap().reads.push(Read { manager, begun, names, is_marked_stale });
        }
    }
}

/// Returns the names of the configs of all rounds. Fails if the response is marked stale.
pub(super) fn config_names(manager: &Cli) -> Result<BTreeSet<String>> {
    let (names, is_marked_stale) = list(manager, "/configs")?;
    ensure!(!is_marked_stale, "the response is marked stale");
    Ok(names)
}

/// Returns the listed names, and whether the response is marked stale.
fn list(manager: &Cli, path: &str) -> Result<(BTreeSet<String>, bool)> {
    let response = manager.raw_request("GET", path, None, RESPONSE_TIMEOUT)?;
    let (head, body) = response.split_once("\r\n\r\n").context("an incomplete response")?;
    let configs: Vec<Value> = serde_json::from_str(body).with_context(|| response.clone())?;
    let names = configs.iter().filter_map(|config| config["Spec"]["Name"].as_str()).map(str::to_owned).collect();
    Ok((names, head.to_ascii_lowercase().contains("\r\nwarning: 110")))
}
