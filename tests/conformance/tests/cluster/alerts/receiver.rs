//! A webhook outside the swarm that records what it accepts.

use anyhow::{Context, Result};
use serde_json::Value;
use skep_conformance::Lab;
use skep_lab::OUTSIDE_ADDRESS;
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const READ_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone)]
pub(super) struct Request {
    /// The request line and the headers, in lower case.
    pub(super) head: String,
    pub(super) body: String,
}

#[derive(Default)]
struct Shared {
    accepted: Mutex<Vec<Request>>,
    refused: AtomicUsize,
    status: AtomicU16,
    is_stopped: AtomicBool,
}

pub(super) struct Receiver {
    port: u16,
    shared: Arc<Shared>,
}

impl Receiver {
    pub(super) fn start(lab: &Lab) -> Result<Self> {
        let listener = lab.thread_outside(|| Ok(TcpListener::bind((OUTSIDE_ADDRESS, 0))?))?.join().unwrap()?;
        listener.set_nonblocking(true)?;
        let receiver = Self { port: listener.local_addr()?.port(), shared: Arc::default() };
        receiver.respond_with(200);
        let shared = Arc::clone(&receiver.shared);
        std::thread::spawn(move || {
            while !shared.is_stopped.load(Ordering::SeqCst) {
                match listener.accept() {
                    // A leader that is killed may leave its request unfinished.
                    Ok((stream, _)) => _ = serve(&stream, &shared),
                    Err(error) if error.kind() == ErrorKind::WouldBlock => std::thread::sleep(POLL_INTERVAL),
                    Err(error) => panic!("{error}"),
                }
            }
        });
        Ok(receiver)
    }

    pub(super) fn url(&self, path: &str) -> String {
        format!("http://{OUTSIDE_ADDRESS}:{}{path}", self.port)
    }

    pub(super) fn respond_with(&self, status: u16) {
        self.shared.status.store(status, Ordering::SeqCst);
    }

    pub(super) fn refused_count(&self) -> usize {
        self.shared.refused.load(Ordering::SeqCst)
    }

    pub(super) fn accepted(&self) -> Vec<Request> {
        self.shared.accepted.lock().unwrap().clone()
    }

    /// Returns the notifications of all messages in plain JSON.
    pub(super) fn notifications(&self) -> Vec<Value> {
        let bodies = self.accepted().into_iter().filter_map(|one| serde_json::from_str::<Value>(&one.body).ok());
        bodies.filter_map(|body| body["alerts"].as_array().cloned()).flatten().collect()
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::SeqCst);
    }
}

fn serve(mut stream: &TcpStream, shared: &Shared) -> Result<()> {
    stream.set_read_timeout(Some(READ_TIMEOUT))?;
    let mut reader = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        Some(reader.read_line(&mut head)?).filter(|count| *count > 0).context("the request has ended")?;
    }
    let head = head.to_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).unwrap_or("0").parse()?;
    let mut body = vec![0; length];
    reader.read_exact(&mut body)?;
    let status = shared.status.load(Ordering::SeqCst);
    match status {
        200 => shared.accepted.lock().unwrap().push(Request { head, body: String::from_utf8(body)? }),
        _ => _ = shared.refused.fetch_add(1, Ordering::SeqCst),
    }
    Ok(write!(stream, "HTTP/1.1 {status} Status\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")?)
}
