//! Requests to a `whoami` service as its users make them: to a node's published port, or from a task to the VIP.

use crate::{Lab, Node, inside, wait};
use anyhow::{Context, Result, anyhow, ensure};
use std::collections::BTreeSet;
use std::fmt;
use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

/// Timeout of a request that is retried if it fails, on a machine of normal speed.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Enough connections for round-robin balancing to reach every machine of a small lab.
const CONNECTIONS_MAX: usize = 30;

/// How a client addresses a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    /// From the outside machine to a published port.
    Mesh,
    /// From a task to the virtual IP.
    Vip,
}

/// One node's load balancer for a service, together with the network namespace of its client.
#[derive(Debug, Clone)]
pub struct Frontend {
    /// Number of the machine that balances the requests.
    pub node: usize,
    pub access: Access,
    client_namespace: Arc<File>,
    target: SocketAddr,
}

impl Frontend {
    /// Returns a published port of `node`.
    ///
    /// # Errors
    /// The lab is gone.
    pub fn mesh(lab: &Lab, node: &Node, port: u16) -> Result<Self> {
        let client_namespace = Arc::new(lab.open_outside_network()?);
        let target = SocketAddr::new(node.address().parse()?, port);
        Ok(Self { node: node.number(), access: Access::Mesh, client_namespace, target })
    }

    /// Returns port 80 of the VIP of `service`. It is usable for as long as `client` runs.
    ///
    /// # Errors
    /// The client has ended, or cannot resolve the service's name.
    pub fn vip(client: &ClientTask<'_>, service: &str) -> Result<Self> {
        let vip = client.resolve(service)?.pop_first().with_context(|| format!("{service} has no address"))?;
        let path = format!("/proc/{}/root{}", client.node.first_pid()?, client.namespace_path);
        let client_namespace = Arc::new(File::open(&path).context(path)?);
        Ok(Self { node: client.node.number(), access: Access::Vip, client_namespace, target: (vip, 80).into() })
    }

    /// Sends `requests` requests, each on a new connection, and returns the host names in the responses.
    ///
    /// # Errors
    /// A request fails.
    pub fn responding_hosts(&self, requests: usize, timeout: Duration) -> Result<BTreeSet<String>> {
        let hosts = (0..requests).map(|_| self.connect(timeout)?.request(timeout));
        hosts.collect::<Result<_>>().with_context(|| self.to_string())
    }

    /// Opens connections until one is answered by the task with the host name `host`, and returns that one.
    ///
    /// # Errors
    /// No connection reaches that task.
    pub fn connect_to_host(&self, host: &str) -> Result<Connection> {
        let timeout = attempt_timeout();
        wait::until(&format!("a connection to {host} through {self}"), || {
            for _ in 0..CONNECTIONS_MAX {
                let mut connection = self.connect(timeout)?;
                if connection.request(timeout)? == host {
                    return Ok(connection);
                }
            }
            Err(anyhow!("only other tasks answer"))
        })
    }

    fn connect(&self, timeout: Duration) -> Result<Connection> {
        let thread = self.client_thread(move |target| Connection::open(target, timeout));
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Runs `work` with the frontend's address on a thread in the client's network namespace.
    pub(crate) fn client_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce(SocketAddr) -> Result<T> + Send + 'static,
    ) -> JoinHandle<Result<T>> {
        let target = self.target;
        inside::thread_in_open_network(Arc::clone(&self.client_namespace), move || work(target))
    }
}

impl fmt::Display for Frontend {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:?} {} of machine {}", self.access, self.target, self.node)
    }
}

/// Returns the timeout for a request inside a wait loop, where a failure only causes another attempt.
#[must_use]
pub fn attempt_timeout() -> Duration {
    ATTEMPT_TIMEOUT * wait::timeout_factor()
}

/// A running task whose network namespace a test uses to act as a client on an overlay.
#[derive(Debug)]
pub struct ClientTask<'a> {
    node: &'a Node,
    /// Path of the network namespace on the task's machine.
    namespace_path: String,
}

impl<'a> ClientTask<'a> {
    /// Finds the task of `service` on `node`. Needs the node's daemon, but no manager.
    ///
    /// # Errors
    /// The node runs no such task.
    pub fn find(node: &'a Node, service: &str) -> Result<Self> {
        let containers = node.get(&format!("/containers/json?filters=%7B%22name%22%3A%5B%22{service}.%22%5D%7D"))?;
        let id = containers[0]["Id"].as_str().with_context(|| format!("{} runs no {service}", node.name()))?;
        let container = node.get(&format!("/containers/{id}/json"))?;
        Ok(Self { node, namespace_path: format!("/proc/{}/ns/net", container["State"]["Pid"]) })
    }

    /// Returns the IPv4 addresses that the task's resolver gives for `name`.
    ///
    /// # Errors
    /// The name does not exist, or the resolver does not answer.
    pub fn resolve(&self, name: &str) -> Result<BTreeSet<IpAddr>> {
        let output = self.run(&["busybox", "nslookup", "-type=a", name, "127.0.0.11"])?;
        let addresses = output.lines().filter_map(|line| line.strip_prefix("Address: "));
        addresses.map(|address| address.trim().parse().with_context(|| output.clone())).collect()
    }

    /// Runs a program of the machine in the task's network namespace, and returns its output.
    ///
    /// # Errors
    /// The program fails.
    pub fn run(&self, args: &[&str]) -> Result<String> {
        self.node.inside_ok(&[&["nsenter", &format!("--net={}", self.namespace_path)], args].concat())
    }
}

/// A persistent HTTP connection to a `whoami` task.
#[derive(Debug)]
pub struct Connection(BufReader<TcpStream>);

impl Connection {
    pub(crate) fn open(target: SocketAddr, timeout: Duration) -> Result<Self> {
        Ok(Self(BufReader::new(TcpStream::connect_timeout(&target, timeout).context("connect")?)))
    }

    /// Sends a request and returns the host name in the response.
    ///
    /// # Errors
    /// As [`Self::send`] and [`Self::receive`].
    pub fn request(&mut self, timeout: Duration) -> Result<String> {
        self.send()?;
        self.receive(timeout)
    }

    /// Sends a request without waiting for the response.
    ///
    /// # Errors
    /// The connection was reset.
    pub fn send(&mut self) -> Result<()> {
        self.0.get_mut().write_all(b"GET / HTTP/1.1\r\nHost: web\r\n\r\n").context("send")
    }

    /// Reads a response and returns the host name in it.
    ///
    /// # Errors
    /// The connection ends, or is silent for `timeout`.
    pub fn receive(&mut self, timeout: Duration) -> Result<String> {
        self.0.get_ref().set_read_timeout(Some(timeout))?;
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            ensure!(self.0.read_line(&mut head).context("receive")? > 0, "the connection was closed after {head:?}");
        }
        let mut body = vec![0; field(&head, "Content-Length: ")?.parse()?];
        self.0.read_exact(&mut body).context("receive")?;
        field(&String::from_utf8(body)?, "Hostname: ").map(str::to_owned)
    }
}

/// Returns whether the outcome of a [`Connection`]'s method is a TCP reset.
#[must_use]
pub fn is_reset<T>(outcome: &Result<T>) -> bool {
    let error = outcome.as_ref().err().and_then(|error| error.downcast_ref::<io::Error>());
    error.is_some_and(|error| error.kind() == ErrorKind::ConnectionReset)
}

fn field<'a>(text: &'a str, prefix: &str) -> Result<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(prefix)).with_context(|| format!("no {prefix:?} in {text:?}"))
}
