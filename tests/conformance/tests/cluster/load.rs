//! Load generators on the outside machine: back-to-back requests on new connections, or a steady rate on persistent
//! connections.

use anyhow::{Context, Result, ensure};
use skep_conformance::{Lab, wait};
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, UNIX_EPOCH};

const THREADS: usize = 4;
/// Request timeout on a machine of normal speed.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of failures kept for the report.
const FAILURES_MAX: usize = 20;
/// Number of persistent connections. With the pause below, they send 2,000 requests a second.
const KEPT: usize = 50;
const KEPT_PAUSE: Duration = Duration::from_millis(25);
const REQUEST: &[u8] = b"GET /bench HTTP/1.1\r\nHost: web\r\n\r\n";
const LAST_REQUEST: &[u8] = b"GET /bench HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\r\n";

/// A running HTTP load generator that records failed requests.
pub(crate) struct Load {
    stop: Arc<AtomicBool>,
    done: Arc<AtomicU64>,
    failures: Arc<Mutex<Vec<String>>>,
    failed: Arc<AtomicU64>,
    threads: Vec<JoinHandle<Result<()>>>,
}

impl Load {
    /// Starts sending requests to an address and port, each on a new connection.
    pub(crate) fn start(lab: &Lab, address: &str, port: u16) -> Result<Self> {
        let request = |target| ask(&mut connect(target)?, LAST_REQUEST).map(drop);
        Self::with(lab, THREADS, format!("{address}:{port}").parse()?, || request)
    }

    /// Starts sending requests on persistent connections, each used until the server asks to close it.
    pub(crate) fn start_kept(lab: &Lab, address: &str, port: u16) -> Result<Self> {
        Self::with(lab, KEPT, format!("{address}:{port}").parse()?, || {
            let mut kept = None;
            let mut next = Instant::now();
            move |target| {
                next = (next + KEPT_PAUSE * wait::timeout_factor()).max(Instant::now());
                let mut stream = match kept.take() {
                    Some(stream) => stream,
                    None => connect(target)?,
                };
                if ask(&mut stream, REQUEST)? {
                    kept = Some(stream);
                }
                // This sleep sets the request rate.
                std::thread::sleep(next.saturating_duration_since(Instant::now()));
                Ok(())
            }
        })
    }

    /// Starts `threads` threads, each with its own request function from `requester`.
    fn with<R>(lab: &Lab, threads: usize, target: SocketAddr, requester: impl Fn() -> R) -> Result<Self>
    where
        R: FnMut(SocketAddr) -> Result<()> + Send + 'static,
    {
        let mut load = Self {
            stop: Arc::default(),
            done: Arc::default(),
            failures: Arc::default(),
            failed: Arc::default(),
            threads: Vec::new(),
        };
        for _ in 0..threads {
            let mut request = requester();
            let stop = Arc::clone(&load.stop);
            let done = Arc::clone(&load.done);
            let failures = Arc::clone(&load.failures);
            let failed = Arc::clone(&load.failed);
            load.threads.push(lab.thread_outside(move || {
                while !stop.load(Ordering::Relaxed) {
                    if let Err(error) = request(target) {
                        failed.fetch_add(1, Ordering::Relaxed);
                        let mut failures = failures.lock().unwrap();
                        if failures.len() < FAILURES_MAX {
                            let number = done.load(Ordering::Relaxed);
                            failures.push(format!("request {number} at {}: {error:#}", time_of_day()));
                        }
                    }
                    done.fetch_add(1, Ordering::Relaxed);
                }
                Ok(())
            })?);
        }
        load.wait_for(100)?;
        Ok(load)
    }

    /// Waits until `more` additional requests have completed.
    pub(crate) fn wait_for(&self, more: u64) -> Result<()> {
        let goal = self.done.load(Ordering::Relaxed) + more;
        wait::until("further requests", || {
            ensure!(self.done.load(Ordering::Relaxed) >= goal);
            Ok(())
        })
    }

    /// Continues until `total` requests have completed, asserts that all succeeded, and returns their number.
    pub(crate) fn finish(self, total: u64) -> Result<u64> {
        let done = self.done.load(Ordering::Relaxed);
        if done < total {
            self.wait_for(total - done)?;
        }
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads {
            thread.join().unwrap()?;
        }
        let done = self.done.load(Ordering::Relaxed);
        let failed = self.failed.load(Ordering::Relaxed);
        ensure!(failed == 0, "{failed} of {done} requests failed:\n{}", self.failures.lock().unwrap().join("\n"));
        Ok(done)
    }
}

fn connect(target: SocketAddr) -> Result<TcpStream> {
    let timeout = TIMEOUT * wait::timeout_factor();
    let stream = TcpStream::connect_timeout(&target, timeout).context("connect")?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Sends one request and returns whether the connection can be reused.
fn ask(stream: &mut TcpStream, request: &[u8]) -> Result<bool> {
    stream.write_all(request).context("send")?;
    let mut response = Vec::new();
    // The response body is a single byte after the blank line.
    while !response.ends_with(b"\r\n\r\n1") {
        let mut buffer = [0; 512];
        let count = match stream.read(&mut buffer) {
            // Interrupted by a signal; retry the read.
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            read => read.context("receive")?,
        };
        ensure!(count > 0, "answer {:?}", String::from_utf8_lossy(&response));
        response.extend_from_slice(&buffer[..count]);
    }
    let response = String::from_utf8_lossy(&response);
    ensure!(response.starts_with("HTTP/1.1 200 "), "answer {response:?}");
    Ok(response.contains("Connection: keep-alive"))
}

/// Returns the time in UTC, as in the daemons' logs, so that a failure can be matched with its cause.
fn time_of_day() -> String {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    let seconds = now.as_secs();
    format!("{:02}:{:02}:{:02}.{:03}", seconds / 3600 % 24, seconds / 60 % 60, seconds % 60, now.subsec_millis())
}
