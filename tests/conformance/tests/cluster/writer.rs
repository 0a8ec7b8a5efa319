//! Clients that write continuously, record every response, and finally compare their records with the managers' state.
//!
//! Each client works on its own services, so it knows the expected result of every write. Names are never reused. A
//! write was therefore applied twice if a new name is already taken, a version is out of sequence with no other writer,
//! or a service is gone before its removal.

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use skep_conformance::{Cli, Lab, wait};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// After this long, a client gives up on a manager and tries the next.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Pause between attempts while no manager accepts writes.
const RETRY: Duration = Duration::from_millis(5);
/// Each write of a service carries the next number in this label.
const NUMBER_LABEL: &str = "number";
/// The replica count is the write's number modulo this. No replica is ever scheduled.
const REPLICAS_END: u64 = 5;
/// The error text, with status 500, for a write based on an outdated version.
const OUT_OF_SEQUENCE: &str = "update out of sequence";
/// Name prefix of the clients' services.
pub(crate) const PREFIX: &str = "writer";
/// Services a client keeps at once.
const KEPT: usize = 5;

/// What a client knows about the state of one of its services.
#[derive(Debug, Clone, PartialEq, Eq)]
enum ExpectedState {
    /// The write of this number was acknowledged, and no later one is in doubt.
    Is(u64),
    /// A write got no response, so the service has one of these numbers. `None` means that it does not exist.
    OneOf(Vec<Option<u64>>),
}

/// A write that was acknowledged.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Accepted {
    begun: Instant,
    ended: Instant,
}

/// A group of running writer clients and their results.
pub(crate) struct Writers {
    stop: Arc<AtomicBool>,
    accepted: Arc<AtomicU64>,
    times: Arc<Mutex<Vec<Accepted>>>,
    /// The error of the first client that failed.
    failed: Arc<Mutex<Option<String>>>,
    threads: Vec<std::thread::JoinHandle<Result<BTreeMap<String, ExpectedState>>>>,
}

impl Writers {
    /// Starts `count` clients; each begins at another manager.
    pub(crate) fn start(managers: &[Cli], count: usize) -> Self {
        let stop = Arc::<AtomicBool>::default();
        let accepted = Arc::<AtomicU64>::default();
        let times = Arc::default();
        let failed = Arc::<Mutex<Option<String>>>::default();
        let threads = (0..count)
            .map(|number| {
                let mut client = OneWriter {
                    number,
                    managers: managers.to_vec(),
                    at: number % managers.len(),
                    stop: Arc::clone(&stop),
                    accepted: Arc::clone(&accepted),
                    times: Arc::clone(&times),
                    services: BTreeMap::new(),
                    next: 0,
                };
                let failed = Arc::clone(&failed);
                std::thread::spawn(move || {
                    let outcome = client.run();
                    if let Err(error) = &outcome {
                        failed.lock().unwrap().get_or_insert_with(|| format!("{error:#}"));
                    }
                    outcome.map(|()| client.services)
                })
            })
            .collect();
        Self { stop, accepted, times, failed, threads }
    }

    /// Writes acknowledged so far.
    pub(crate) fn count(&self) -> u64 {
        self.accepted.load(Ordering::Relaxed)
    }

    /// Waits for `more` further acknowledged writes.
    pub(crate) fn wait_for(&self, more: u64) -> Result<()> {
        let goal = self.count() + more;
        let failed = wait::until("further writes", || {
            if let Some(reason) = self.failed.lock().unwrap().clone() {
                return Ok(Some(reason));
            }
            ensure!(self.count() >= goal, "{} of {goal}", self.count());
            Ok(None)
        })?;
        failed.map_or(Ok(()), |reason| bail!("a client found: {reason}"))
    }

    /// Returns the time from `moment` until a write started after it was acknowledged.
    pub(crate) fn accepted_after(&self, moment: Instant) -> Result<Duration> {
        wait::until("a write to be accepted", || {
            let times = self.times.lock().unwrap();
            let next = times.iter().filter(|write| write.begun >= moment).map(|write| write.ended).min();
            next.map(|ended| ended - moment).context("none yet")
        })
    }

    /// Stops the clients and compares their expected state with each manager's.
    pub(crate) fn finish(self, managers: &[Cli]) -> Result<u64> {
        self.stop.store(true, Ordering::Relaxed);
        let mut expected = BTreeMap::new();
        for thread in self.threads {
            expected.extend(thread.join().unwrap()?);
        }
        for manager in managers {
            wait::until("the services that were acknowledged", || compare(&expected, &services(manager)?))?;
        }
        Ok(self.accepted.load(Ordering::Relaxed))
    }
}

/// The number of the write that a service shows.
fn number_of(service: &Value) -> Result<u64> {
    let number = service["Spec"]["Labels"][NUMBER_LABEL].as_str().and_then(|text| text.parse().ok());
    let number: u64 = number.context("no number")?;
    let replicas = &service["Spec"]["Mode"]["Replicated"]["Replicas"];
    ensure!(replicas.as_u64() == Some(number % REPLICAS_END), "half a write: number {number}, replicas {replicas}");
    Ok(number)
}

/// Names and numbers of all services of the clients, as one manager says.
fn services(manager: &Cli) -> Result<BTreeMap<String, u64>> {
    let list = manager.get("/services")?;
    let mut found = BTreeMap::new();
    for service in list.as_array().context("a list")? {
        let name = service["Spec"]["Name"].as_str().context("a name")?.to_owned();
        if name.starts_with(PREFIX) {
            ensure!(found.insert(name.clone(), number_of(service)?).is_none(), "two services {name}");
        }
    }
    Ok(found)
}

fn compare(expected: &BTreeMap<String, ExpectedState>, found: &BTreeMap<String, u64>) -> Result<()> {
    let mut wrong = Vec::new();
    for (name, known) in expected {
        let seen = found.get(name).copied();
        let fits = match known {
            ExpectedState::Is(number) => seen == Some(*number),
            ExpectedState::OneOf(choices) => choices.contains(&seen),
        };
        if !fits {
            wrong.push(format!("{name}: expected {known:?}, found {seen:?}"));
        }
    }
    for name in found.keys().filter(|name| !expected.contains_key(*name)) {
        wrong.push(format!("{name}: removed, but found"));
    }
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    Ok(())
}

/// The outcome of a write.
enum WriteOutcome {
    Done,
    /// Definitely rejected; nothing was written.
    Refused(u16, String),
    /// The write may or may not have been applied.
    Unknown,
}

struct OneWriter {
    number: usize,
    managers: Vec<Cli>,
    /// The manager that is asked now.
    at: usize,
    stop: Arc<AtomicBool>,
    accepted: Arc<AtomicU64>,
    times: Arc<Mutex<Vec<Accepted>>>,
    services: BTreeMap<String, ExpectedState>,
    next: u64,
}

impl OneWriter {
    fn run(&mut self) -> Result<()> {
        while !self.stop.load(Ordering::Relaxed) {
            let certain: Vec<(String, u64)> = self
                .services
                .iter()
                .filter_map(|(name, known)| match known {
                    ExpectedState::Is(number) => Some((name.clone(), *number)),
                    ExpectedState::OneOf(_) => None,
                })
                .collect();
            self.next += 1;
            match certain.first() {
                Some((name, _)) if certain.len() > KEPT => self.remove(name)?,
                Some((name, number)) if self.next.is_multiple_of(3) => self.scale(name, *number)?,
                _ => self.create()?,
            }
        }
        Ok(())
    }

    fn create(&mut self) -> Result<()> {
        let name = format!("{PREFIX}{}-{}", self.number, self.next);
        let spec = spec(&name, 0);
        match self.write("POST", "/services/create", Some(&spec))? {
            WriteOutcome::Done => self.services.insert(name, ExpectedState::Is(0)),
            WriteOutcome::Unknown => self.services.insert(name, ExpectedState::OneOf(vec![None, Some(0)])),
            WriteOutcome::Refused(status, text) => bail!("create {name}, a fresh name: {status} {text}"),
        };
        Ok(())
    }

    fn scale(&mut self, name: &str, before: u64) -> Result<()> {
        let after = before + 1;
        let mut refusals = Vec::new();
        loop {
            let found = self.version(name, before, after).with_context(|| format!("refused before: {refusals:?}"))?;
            let Some(version) = found else { return Ok(()) };
            let asked = self.at;
            let path = format!("/services/{name}/update?version={version}");
            let known = match self.write("POST", &path, Some(&spec(name, after)))? {
                WriteOutcome::Done => ExpectedState::Is(after),
                WriteOutcome::Unknown => ExpectedState::OneOf(vec![Some(before), Some(after)]),
                // The manager that was read from lags behind; read again.
                WriteOutcome::Refused(_, text) if text.contains(OUT_OF_SEQUENCE) => {
                    refusals.push(format!("{version} at manager {asked}, then {}", self.at));
                    continue;
                }
                WriteOutcome::Refused(status, text) => bail!("scale {name} at {version}: {status} {text}"),
            };
            self.services.insert(name.to_owned(), known);
            return Ok(());
        }
    }

    fn remove(&mut self, name: &str) -> Result<()> {
        match self.write("DELETE", &format!("/services/{name}"), None)? {
            WriteOutcome::Done => {
                self.services.remove(name);
            }
            WriteOutcome::Unknown => {
                let Some(ExpectedState::Is(before)) = self.services.get(name).cloned() else {
                    bail!("{name} is certain")
                };
                self.services.insert(name.to_owned(), ExpectedState::OneOf(vec![None, Some(before)]));
            }
            // It answers from its own store, which may lag. The service stays expected.
            WriteOutcome::Refused(404, _) if self.may_be_first_release() => self.another_manager(),
            WriteOutcome::Refused(status, text) => bail!("remove {name}, acknowledged before: {status} {text}"),
        }
        Ok(())
    }

    /// Returns the version at which the service shows the acknowledged number `before`, waiting for a lagging manager.
    /// Returns `None` if the client is stopping.
    fn version(&mut self, name: &str, before: u64, after: u64) -> Result<Option<u64>> {
        let begin = Instant::now();
        while !self.stop.load(Ordering::Relaxed) {
            let response = self.managers[self.at].request("GET", &format!("/services/{name}"), None, RESPONSE_TIMEOUT);
            let said = match response {
                Ok((200, body)) => {
                    let service: Value = serde_json::from_str(&body)?;
                    let number = number_of(&service)?;
                    let version = service["Version"]["Index"].as_u64().context("a version")?;
                    if number == before {
                        return Ok(Some(version));
                    }
                    let at = self.at;
                    ensure!(
                        number < before,
                        "{name}: {after} was refused, {number} is applied at {version}, says {at}"
                    );
                    format!("{number} and not yet {before}")
                }
                Ok((404, body)) => body,
                Ok(_) | Err(_) => {
                    self.another_manager();
                    continue;
                }
            };
            ensure!(begin.elapsed() < wait::DEADLINE, "{name} was acknowledged: {said}");
            std::thread::sleep(RETRY);
        }
        Ok(None)
    }

    /// Sends one write, retrying until it gets a definite response or its outcome is unknown.
    fn write(&mut self, method: &str, path: &str, body: Option<&Value>) -> Result<WriteOutcome> {
        loop {
            let begun = Instant::now();
            match self.managers[self.at].request(method, path, body, RESPONSE_TIMEOUT) {
                Ok((200..=299, _)) => {
                    self.accepted.fetch_add(1, Ordering::Relaxed);
                    self.times.lock().unwrap().push(Accepted { begun, ended: Instant::now() });
                    return Ok(WriteOutcome::Done);
                }
                // No leader, or lost on the way: it may have been applied all the same.
                Ok((500..=599, text)) if !text.contains(OUT_OF_SEQUENCE) => {
                    self.another_manager();
                    return Ok(WriteOutcome::Unknown);
                }
                Ok((status, text)) => return Ok(WriteOutcome::Refused(status, text)),
                Err(error) => {
                    self.another_manager();
                    // The connection was never established, so the write was not applied.
                    let unheard = error.downcast_ref::<std::io::Error>().is_some_and(|error| {
                        matches!(error.kind(), std::io::ErrorKind::ConnectionRefused | std::io::ErrorKind::NotFound)
                    });
                    if !unheard {
                        return Ok(WriteOutcome::Unknown);
                    }
                }
            }
        }
    }

    fn may_be_first_release(&self) -> bool {
        let version = self.managers[self.at].get("/version").ok();
        version.is_none_or(|version| version["Platform"]["Name"] == "skep 0.1.0")
    }

    fn another_manager(&mut self) {
        self.at = (self.at + 1) % self.managers.len();
        std::thread::sleep(RETRY);
    }
}

/// A service that no node may run, so that only the control plane works.
fn spec(name: &str, number: u64) -> Value {
    json!({
        "Name": name,
        "Labels": { NUMBER_LABEL: number.to_string() },
        "TaskTemplate": {
            "ContainerSpec": { "Image": "busybox" },
            "Placement": { "Constraints": ["node.labels.none==here"] },
        },
        "Mode": { "Replicated": { "Replicas": number % REPLICAS_END } },
    })
}

/// Waits until all managers hold identical nodes, services and tasks.
pub(crate) fn same_state(lab: &Lab, managers: &[usize]) -> Result<()> {
    wait::until("the same state on all managers", || {
        let mut seen: Option<(String, Value)> = None;
        for number in managers {
            let node = lab.node(*number);
            let state = json!([by_id(node.get("/services")?), by_id(node.get("/tasks")?), by_id(node.get("/nodes")?)]);
            match &seen {
                None => seen = Some((node.name().to_owned(), state)),
                Some((name, other)) => ensure!(*other == state, "{name} and {} differ", node.name()),
            }
        }
        Ok(())
    })
}

fn by_id(list: Value) -> Value {
    let mut items = list.as_array().cloned().unwrap_or_default();
    items.sort_by_key(|item| item["ID"].as_str().unwrap_or_default().to_owned());
    Value::Array(items)
}
