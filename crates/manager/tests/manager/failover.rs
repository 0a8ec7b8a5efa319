//! Runs three managers as processes and repeatedly kills the leader while clients write through all of them. Every
//! acknowledged write must exist exactly once, and a new leader must be elected quickly.

use crate::common::*;
use skep_identity::{CertStore, Identity};
use skep_manager::{Manager, ManagerConfig};
use skep_model::secret::ConfigSpec;
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

const DIR_VARIABLE: &str = "SKEP_TEST_MANAGER_DIR";
const LISTEN_VARIABLE: &str = "SKEP_TEST_MANAGER_LISTEN";
/// Number of times the leader is killed.
const ROUNDS: usize = 8;
/// Writes acknowledged between two kills.
const WRITES_PER_ROUND: usize = 30;
/// Longest acceptable time without a leader, even on a loaded host.
const GAP_MAX: Duration = Duration::from_secs(10);

/// Not a test itself: the manager process that gets killed. Prints the leader and each acknowledged config.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by the test below"]
async fn victim() {
    let Some(dir) = std::env::var_os(DIR_VARIABLE).map(PathBuf::from) else { return };
    let listen_addr = std::env::var(LISTEN_VARIABLE).unwrap().parse().unwrap();
    let stored = CertStore::new(config(&dir).certificates_dir()).load().unwrap().unwrap();
    let config = ManagerConfig { listen_addr, ..config(&dir) };
    let manager = Manager::open_existing(config, Identity::new(&stored).unwrap()).await.unwrap();
    let control = manager.control_api();
    let mut led = false;
    for number in 0..usize::MAX {
        let leads = control.leader_id().as_ref() == Some(control.node_id());
        if leads != led {
            println!("{}", if leads { "leads" } else { "follows" });
            led = leads;
        }
        let name = format!("config-{}-{number}", std::process::id());
        let spec = ConfigSpec { name: name.clone(), data: vec![b'x'; 100], ..Default::default() };
        match control.create_config(spec).await {
            Ok(_) => println!("acknowledged {name}"),
            Err(error) => eprintln!("{name}: {error}"),
        }
    }
}

/// A line of a process's output.
struct Said {
    process: usize,
    line: String,
}

struct Process {
    child: Child,
    reader: std::thread::JoinHandle<()>,
}

impl Process {
    fn start(number: usize, dir: &Path, listen: SocketAddr, output: Sender<Said>) -> Self {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "failover::victim", "--ignored", "--nocapture", "--test-threads=1"])
            .env(DIR_VARIABLE, dir)
            .env(LISTEN_VARIABLE, listen.to_string())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let reader = std::thread::spawn(move || {
            for line in lines.map_while(Result::ok) {
                // The test is over.
                if output.send(Said { process: number, line }).is_err() {
                    return;
                }
            }
        });
        Self { child, reader }
    }

    /// Kills the process and waits until all its output is in the channel.
    fn kill(mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
        self.reader.join().unwrap();
    }
}

/// Facts gathered from the processes' output.
#[derive(Default)]
struct Watch {
    acknowledged: BTreeSet<String>,
    leader: Option<usize>,
    /// When each acknowledgement came in.
    times: Vec<Instant>,
}

impl Watch {
    fn hear(&mut self, output: &Said) {
        match output.line.rsplit(' ').next() {
            Some(name) if output.line.contains("acknowledged ") => {
                assert!(self.acknowledged.insert(name.to_owned()), "{name} was acknowledged twice");
                self.times.push(Instant::now());
            }
            Some("leads") => self.leader = Some(output.process),
            Some("follows") if self.leader == Some(output.process) => self.leader = None,
            _ => {}
        }
    }

    fn until(&mut self, lines: &Receiver<Said>, what: &str, done: impl Fn(&Self) -> bool) {
        while !done(self) {
            let output = lines.recv_timeout(GAP_MAX).unwrap_or_else(|_| panic!("never: {what}"));
            self.hear(&output);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_acknowledged_survives_the_loss_of_leaders() {
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    let addresses = found(&dirs).await;
    let (sender, lines) = channel();
    let start = |number: usize| Process::start(number, dirs[number].path(), addresses[number], sender.clone());
    let mut processes: Vec<Option<Process>> = (0..3).map(|number| Some(start(number))).collect();
    let mut watch = Watch::default();
    let mut gaps = Vec::new();
    for round in 0..ROUNDS {
        let goal = watch.acknowledged.len() + WRITES_PER_ROUND;
        watch.until(&lines, "a leader and writes", |w| w.leader.is_some() && w.acknowledged.len() >= goal);
        let leader = watch.leader.take().unwrap();
        processes[leader].take().unwrap().kill();
        let killed_at = Instant::now();
        // Its earlier output counts too, but not as a response from the remaining managers.
        lines.try_iter().for_each(|output| watch.hear(&output));
        watch.leader = watch.leader.filter(|number| *number != leader);
        watch.until(&lines, "a write after the kill", |w| w.times.last().is_some_and(|at| *at > killed_at));
        gaps.push(watch.times.last().unwrap().duration_since(killed_at));
        eprintln!("round {round}: the next write was acknowledged after {:?}", gaps.last().unwrap());
        processes[leader] = Some(start(leader));
    }
    processes.into_iter().flatten().for_each(Process::kill);
    lines.try_iter().for_each(|output| watch.hear(&output));
    gaps.sort();
    eprintln!("median {:?}, worst {:?}", gaps[gaps.len() / 2], gaps.last().unwrap());
    assert!(gaps[gaps.len() / 2] < Duration::from_secs(3), "failover is slow: {gaps:?}");
    check(&dirs, &addresses, &watch.acknowledged).await;
}

/// Creates a swarm of three managers and shuts it down again.
async fn found(dirs: &[tempfile::TempDir]) -> Vec<SocketAddr> {
    let first = Manager::bootstrap_swarm(settled_config(dirs[0].path()), Default::default()).await.unwrap();
    let mut managers = vec![first];
    for dir in &dirs[1..] {
        let config = settled_config(dir.path());
        let store = CertStore::new(config.certificates_dir());
        let token = managers[0].control_api().join_tokens().unwrap().manager;
        let identity = join_and_keep(managers[0].advertise_addr(), &token, &store).await;
        let through = [managers[0].advertise_addr().to_owned()];
        managers.push(Manager::join_raft(config, identity, &through).await.unwrap());
    }
    let addresses = managers.iter().map(Manager::local_addr).collect();
    for manager in managers {
        manager.shutdown().await;
    }
    addresses
}

/// Checks that all three stores are equal and hold every acknowledged write exactly once.
async fn check(dirs: &[tempfile::TempDir], addresses: &[SocketAddr], acknowledged: &BTreeSet<String>) {
    let mut managers = Vec::new();
    for (dir, listen_addr) in dirs.iter().zip(addresses) {
        let stored = CertStore::new(config(dir.path()).certificates_dir()).load().unwrap().unwrap();
        let config = ManagerConfig { listen_addr: *listen_addr, ..config(dir.path()) };
        managers.push(Manager::open_existing(config, Identity::new(&stored).unwrap()).await.unwrap());
    }
    for manager in &managers {
        wait_for(&manager.control_api(), "all acknowledged configs are there", |control| {
            let there: BTreeSet<String> = control.configs().iter().map(|config| config.spec.name.clone()).collect();
            acknowledged.is_subset(&there)
        })
        .await;
    }
    let digests = || managers.iter().map(|manager| manager.control_api().store_digest()).collect::<BTreeSet<_>>();
    let begin = Instant::now();
    while digests().len() > 1 {
        assert!(begin.elapsed() < DEADLINE, "the stores differ: {:?}", digests());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    for manager in managers {
        manager.shutdown().await;
    }
}
