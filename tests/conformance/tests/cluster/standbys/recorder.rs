//! A client outside the swarm that records when each node acknowledges a row.

use anyhow::Result;
use skep_conformance::Lab;
use std::io::{ErrorKind, Read};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

const POLL_INTERVAL: Duration = Duration::from_millis(10);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);
/// After this long without a row, the recorder tries another connection.
const SILENCE_MAX: Duration = Duration::from_secs(2);

#[derive(Debug, Clone)]
pub(super) struct Acknowledgement {
    pub(super) at: SystemTime,
    pub(super) node: usize,
    pub(super) port: u16,
    pub(super) row: String,
}

/// Connects to some ports of every node. A server there sends one line for each row that it has committed.
pub(super) struct Recorder {
    rows: Arc<Mutex<Vec<Acknowledgement>>>,
    is_stopped: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Result<()>>>,
}

impl Recorder {
    pub(super) fn start(lab: &Lab, ports: &[u16]) -> Result<Self> {
        let mut recorder = Self { rows: Arc::default(), is_stopped: Arc::default(), threads: Vec::new() };
        for (node, port) in lab.nodes().iter().flat_map(|node| ports.iter().map(move |port| (node, *port))) {
            let address = SocketAddr::new(node.address().parse()?, port);
            let node = node.number();
            let rows = Arc::clone(&recorder.rows);
            let is_stopped = Arc::clone(&recorder.is_stopped);
            let record =
                move |row| rows.lock().unwrap().push(Acknowledgement { at: SystemTime::now(), node, port, row });
            recorder.threads.push(lab.thread_outside(move || {
                listen(address, &is_stopped, record);
                Ok(())
            })?);
        }
        Ok(recorder)
    }

    pub(super) fn rows(&self) -> Vec<Acknowledgement> {
        self.rows.lock().unwrap().clone()
    }

    /// Returns the first acknowledgement on `port` after `since`.
    pub(super) fn first_after(&self, port: u16, since: SystemTime) -> Option<Acknowledgement> {
        self.rows.lock().unwrap().iter().find(|row| row.port == port && row.at > since).cloned()
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.threads.drain(..).for_each(|thread| thread.join().unwrap().unwrap());
    }
}

/// A silent connection is kept beside the new one, so that a server that wakes up is heard at once.
fn listen(address: SocketAddr, is_stopped: &AtomicBool, record: impl Fn(String)) {
    let mut connections: Vec<(TcpStream, String)> = Vec::new();
    let mut heard_at = Instant::now();
    while !is_stopped.load(Ordering::Relaxed) {
        if connections.is_empty() || heard_at.elapsed() > SILENCE_MAX {
            heard_at = Instant::now();
            match TcpStream::connect_timeout(&address, CONNECT_TIMEOUT) {
                Ok(stream) => {
                    stream.set_nonblocking(true).unwrap();
                    connections.drain(..connections.len().saturating_sub(1));
                    connections.push((stream, String::new()));
                }
                Err(_no_server) => std::thread::sleep(CONNECT_TIMEOUT),
            }
        }
        connections.retain_mut(|(stream, text)| {
            let mut buffer = [0; 4096];
            match stream.read(&mut buffer) {
                Err(error) => return error.kind() == ErrorKind::WouldBlock,
                Ok(0) => return false,
                Ok(count) => text.push_str(&String::from_utf8_lossy(&buffer[..count])),
            }
            heard_at = Instant::now();
            while let Some(end) = text.find('\n') {
                record(text.drain(..=end).collect::<String>().trim().to_owned());
            }
            true
        });
        std::thread::sleep(POLL_INTERVAL);
    }
}
