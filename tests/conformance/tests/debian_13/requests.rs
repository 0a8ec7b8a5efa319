//! Requests to the service `web` through the native nodes, each on a new connection. Their rate is low, so that the
//! emulator keeps its processors.

use crate::mesh::PORT;
use anyhow::{Context, Result, anyhow, ensure};
use skep_conformance::Lab;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const PAUSE: Duration = Duration::from_millis(40);
/// Long enough for a busy emulator, and shorter than a reboot.
const TIMEOUT: Duration = Duration::from_secs(15);

/// The number of responses from each node's replica.
type Responses = BTreeMap<String, usize>;

/// A background request loop against the service `web`. Dropping it stops the requests.
pub(crate) struct Requests {
    running: Sender<()>,
    thread: JoinHandle<Result<Responses>>,
}

impl Requests {
    pub(crate) fn start(lab: &Lab) -> Result<Self> {
        let targets = lab.nodes().iter().map(|node| format!("{}:{PORT}", node.address()).parse());
        let targets: Vec<SocketAddr> = targets.collect::<Result<_, _>>()?;
        let (running, stopped) = mpsc::channel();
        let thread = lab.thread_outside(move || {
            let begin = Instant::now();
            let mut responses = Responses::new();
            let mut failures = Vec::new();
            for target in targets.iter().cycle() {
                let sent = begin.elapsed();
                match request(target) {
                    Ok(node) => *responses.entry(node).or_default() += 1,
                    Err(error) => failures.push(format!("at {sent:.1?} to {target}: {error:#}")),
                }
                if stopped.recv_timeout(PAUSE) != Err(RecvTimeoutError::Timeout) {
                    break;
                }
            }
            let first = &failures[..failures.len().min(10)];
            ensure!(failures.is_empty(), "{} requests failed, responses {responses:?}: {first:#?}", failures.len());
            Ok(responses)
        })?;
        Ok(Self { running, thread })
    }

    /// Ends the requests; all must have succeeded.
    pub(crate) fn finish(self) -> Result<Responses> {
        drop(self.running);
        self.thread.join().map_err(|_| anyhow!("the thread of the requests panicked"))?
    }
}

fn request(target: &SocketAddr) -> Result<String> {
    let mut stream = TcpStream::connect_timeout(target, TIMEOUT).context("connect")?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").context("send")?;
    let mut response = String::new();
    stream.read_to_string(&mut response).context("receive")?;
    Ok(response.lines().find_map(hostname_in).with_context(|| format!("response {response:?}"))?.to_owned())
}

/// Parses the line of whoami's response that names its host.
pub(crate) fn hostname_in(line: &str) -> Option<&str> {
    line.strip_prefix("Hostname: ")
}
