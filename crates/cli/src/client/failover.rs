//! Chooses which of a swarm's managers a client uses.
//!
//! A manager is checked with a read-only request before it gets any of the command's own. A request that changes
//! something is never sent again, because the daemon may have executed it.

use super::daemon_address::Transport;
use super::endpoint::Endpoint;
use super::parse_error_message;
use anyhow::{Context, Result, anyhow};
use bytes::Bytes;
use http_body_util::{BodyExt, Empty, Limited};
use hyper_util::rt::TokioIo;
use skep_api_types::system::{Info, SwarmInfo};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// How long a manager has to accept a connection, and again to respond. The first round skips a dead manager quickly,
/// and the second gives those that timed out another chance, in case this host's own link is slow.
const ROUND_TIMEOUTS: [Duration; 2] = [Duration::from_secs(3), Duration::from_secs(10)];
const INFO_BYTES_MAX: usize = 1 << 20;

/// Receives the address of a newly chosen manager.
type SwitchCallback = Box<dyn Fn(&str) + Send + Sync>;

/// One or more daemons, and which of them is in use.
pub(super) struct Failover {
    /// Never empty.
    endpoints: Vec<Endpoint>,
    /// The swarm that a manager must belong to, or empty for any.
    swarm_id: String,
    current: AtomicUsize,
    is_checked: AtomicBool,
    has_lost_connection: AtomicBool,
    /// Held during a choice, so that concurrent requests share its result.
    choosing: tokio::sync::Mutex<()>,
    on_switch: SwitchCallback,
}

impl Failover {
    pub(super) fn single(endpoint: Endpoint) -> Self {
        Self::new(endpoint, Vec::new(), String::new(), Box::new(|_| {}))
    }

    pub(super) fn new(preferred: Endpoint, others: Vec<Endpoint>, swarm_id: String, on_switch: SwitchCallback) -> Self {
        Self {
            endpoints: std::iter::once(preferred).chain(others).collect(),
            swarm_id,
            current: AtomicUsize::new(0),
            is_checked: AtomicBool::new(false),
            has_lost_connection: AtomicBool::new(false),
            choosing: tokio::sync::Mutex::default(),
            on_switch,
        }
    }

    pub(super) fn all(&self) -> &[Endpoint] {
        &self.endpoints
    }

    pub(super) fn current(&self) -> &Endpoint {
        &self.endpoints[self.current.load(Ordering::Relaxed)]
    }

    /// Connects to the daemon in use, or to another if that one has failed.
    ///
    /// # Errors
    /// No daemon can be reached.
    pub(super) async fn connect(&self) -> Result<Box<dyn Transport>> {
        if let [only] = &self.endpoints[..] {
            return only.address.connect().await;
        }
        let [short, long] = ROUND_TIMEOUTS;
        self.choose_unless_checked().await?;
        if let Ok(transport) = self.current().connect_within(short).await {
            return Ok(transport);
        }
        self.is_checked.store(false, Ordering::Relaxed);
        self.choose_unless_checked().await?;
        let endpoint = self.current();
        endpoint.connect_within(long).await.with_context(|| format!("Cannot connect to {}", endpoint.host()))
    }

    /// Notes that the daemon in use did not respond, so that it is checked before the next request.
    pub(super) fn note_lost_connection(&self) {
        self.is_checked.store(false, Ordering::Relaxed);
        self.has_lost_connection.store(true, Ordering::Relaxed);
    }

    /// Whether there is another daemon to try, and a connection was lost since the last check.
    pub(super) fn has_lost_connection(&self) -> bool {
        self.endpoints.len() > 1 && self.has_lost_connection.load(Ordering::Relaxed)
    }

    async fn choose_unless_checked(&self) -> Result<()> {
        let _choosing = self.choosing.lock().await;
        if self.is_checked.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.has_lost_connection.store(false, Ordering::Relaxed);
        let previous = self.current.load(Ordering::Relaxed);
        let mut reasons = vec![String::new(); self.endpoints.len()];
        let Some(chosen) = self.choose(previous, &mut reasons).await else {
            let lines = self.endpoints.iter().zip(&reasons);
            let lines: String = lines.map(|(endpoint, reason)| format!("\n  {}: {reason}", endpoint.host())).collect();
            return Err(anyhow!(
                "Cannot connect to any manager of the swarm. Are the servers running, and does their firewall let you in?{lines}"
            ));
        };
        if chosen != previous {
            let host = self.endpoints[chosen].host();
            eprintln!("WARNING: using {host} instead of {}: {}", self.endpoints[previous].host(), reasons[previous]);
            self.current.store(chosen, Ordering::Relaxed);
            (self.on_switch)(host);
        }
        self.is_checked.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the first working manager, starting at `previous`, and notes in `reasons` why others were passed over.
    ///
    /// If there is none, returns a daemon that at least responds, for the commands that repair a swarm: a manager
    /// without a leader, or else `previous` in whatever state it is.
    async fn choose(&self, previous: usize, reasons: &mut [String]) -> Option<usize> {
        let count = self.endpoints.len();
        let mut candidates: Vec<usize> = (0..count).map(|offset| (previous + offset) % count).collect();
        let mut leaderless = None;
        let mut previous_responds = false;
        for timeout in ROUND_TIMEOUTS {
            for index in std::mem::take(&mut candidates) {
                let started = Instant::now();
                reasons[index] = match fetch_swarm_info(&self.endpoints[index], timeout).await {
                    Ok(CheckResponse::Refused(reason)) => {
                        previous_responds |= index == previous;
                        reason
                    }
                    Ok(CheckResponse::Swarm(swarm)) => {
                        previous_responds |= index == previous;
                        match self.reason_to_refuse(&swarm) {
                            Some(reason) => reason.to_owned(),
                            None if swarm.error.is_empty() => return Some(index),
                            None => {
                                leaderless = leaderless.or(Some(index));
                                swarm.error
                            }
                        }
                    }
                    Err(error) => {
                        candidates.extend((started.elapsed() >= timeout).then_some(index));
                        error.to_string()
                    }
                };
            }
            // A manager that responds shows that this host's link works.
            if leaderless.is_some() {
                return leaderless;
            }
        }
        previous_responds.then_some(previous)
    }

    fn reason_to_refuse(&self, swarm: &SwarmInfo) -> Option<&'static str> {
        let id = swarm.cluster.as_ref().map_or("", |cluster| &cluster.id);
        if swarm.local_node_state == "locked" {
            Some("it is locked")
        } else if !swarm.control_available {
            Some("it is not a manager")
        } else if !self.swarm_id.is_empty() && !id.is_empty() && id != self.swarm_id {
            Some("it belongs to another swarm")
        } else {
            None
        }
    }
}

enum CheckResponse {
    Swarm(Box<SwarmInfo>),
    /// The daemon's error, such as that it has no leader and cannot check the client's identity.
    Refused(String),
}

async fn fetch_swarm_info(endpoint: &Endpoint, timeout: Duration) -> Result<CheckResponse> {
    let transport = endpoint.connect_within(timeout).await?;
    let exchange = async {
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(transport)).await?;
        tokio::spawn(connection);
        let request = hyper::Request::get("/info").header("Host", "skep").body(Empty::<Bytes>::new())?;
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = Limited::new(body, INFO_BYTES_MAX);
        let bytes = body.collect().await.map_err(|error| anyhow!(error))?.to_bytes();
        if !head.status.is_success() {
            return Ok(CheckResponse::Refused(parse_error_message(&bytes)));
        }
        anyhow::Ok(CheckResponse::Swarm(Box::new(serde_json::from_slice::<Info>(&bytes)?.swarm)))
    };
    let responded =
        tokio::time::timeout(timeout, exchange).await.ok().context("its daemon does not respond in time")?;
    responded.context("its daemon does not respond")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Client;
    use crate::fake_daemon::start_fake_daemon;
    use serde_json::{Value, json};
    use std::io::{BufRead, BufReader, Write};
    use std::sync::{Arc, Mutex};

    type Log = Arc<Mutex<Vec<String>>>;

    fn manager(swarm_id: &str, error: &str) -> Value {
        json!({"Swarm": {"ControlAvailable": true, "Error": error, "Cluster": {"ID": swarm_id}}})
    }

    fn daemon(info: Value) -> (Endpoint, Log) {
        let (client, requests) = start_fake_daemon(move |_| (200, "", info.to_string()));
        (client.endpoints()[0].clone(), requests)
    }

    fn dead() -> Endpoint {
        Endpoint::parse("unix:///nonexistent/skep.sock", None).unwrap()
    }

    fn client(endpoints: &[&Endpoint]) -> (Client, Log) {
        let switches = Log::default();
        let noted = switches.clone();
        let others = endpoints[1..].iter().map(|&endpoint| endpoint.clone()).collect();
        let on_switch = move |host: &str| noted.lock().unwrap().push(host.to_owned());
        (Client::for_swarm(endpoints[0].clone(), others, "ours".into(), on_switch), switches)
    }

    fn posts(requests: &Log) -> usize {
        requests.lock().unwrap().iter().filter(|request| request.starts_with("POST")).count()
    }

    #[tokio::test]
    async fn requests_go_only_to_a_working_manager_of_the_same_swarm() {
        let unfit = [json!({}), manager("other", ""), manager("ours", "no leader")].map(daemon);
        let (working, requests) = daemon(manager("ours", ""));
        let (client, switches) = client(&[&dead(), &unfit[0].0, &unfit[1].0, &unfit[2].0, &working]);
        client.post("/services/create", Value::Null).await.unwrap();
        client.get("/nodes").await.unwrap();
        assert_eq!((posts(&requests), requests.lock().unwrap().len()), (1, 3));
        assert!(unfit.iter().all(|(_, requests)| posts(requests) == 0));
        assert_eq!(*switches.lock().unwrap(), [working.host()]);
    }

    #[tokio::test]
    async fn a_manager_without_a_leader_is_the_last_resort_and_another_swarm_is_none() {
        let (foreign, _) = daemon(manager("other", ""));
        let (leaderless, requests) = daemon(manager("ours", "no leader"));
        client(&[&dead(), &foreign, &leaderless]).0.post("/swarm/init", Value::Null).await.unwrap();
        assert_eq!(posts(&requests), 1);
        let error = client(&[&dead(), &foreign]).0.get("/nodes").await.unwrap_err().to_string();
        assert!(error.contains("/nonexistent/") && error.contains("another swarm"), "{error}");
    }

    #[tokio::test]
    async fn a_manager_that_refuses_the_check_is_listed_with_its_reason() {
        let (refusing, _) = start_fake_daemon(|_| (503, "", json!({"message": "cannot check access"}).to_string()));
        let error = client(&[&dead(), &refusing.endpoints()[0]]).0.get("/nodes").await.unwrap_err().to_string();
        assert!(error.ends_with(": cannot check access"), "{error}");
    }

    /// Returns a manager that passes the check, and dies after it has read the next request.
    fn dying() -> Endpoint {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let dying = Endpoint::parse(&format!("tcp://{}", listener.local_addr().unwrap()), None).unwrap();
        std::thread::spawn(move || {
            let info = manager("ours", "").to_string();
            for response in [format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{info}", info.len()), String::new()]
            {
                let (mut stream, _) = listener.accept().unwrap();
                BufReader::new(&stream).lines().find(|line| line.as_ref().unwrap().is_empty());
                stream.write_all(response.as_bytes()).unwrap();
            }
        });
        dying
    }

    #[tokio::test]
    async fn a_read_without_a_response_goes_to_another_manager() {
        let (other, _) = daemon(manager("ours", ""));
        let (client, _) = client(&[&dying(), &other]);
        client.get("/nodes").await.unwrap();
        assert_eq!(client.host(), other.host());
    }

    #[tokio::test]
    async fn a_write_without_a_response_is_not_repeated() {
        let (other, requests) = daemon(manager("ours", ""));
        let (client, _) = client(&[&dying(), &other]);
        assert!(client.post("/services/create", Value::Null).await.is_err());
        client.get("/nodes").await.unwrap();
        assert_eq!((posts(&requests), client.host()), (0, other.host()));
    }
}
