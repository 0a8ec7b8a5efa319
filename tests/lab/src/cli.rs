//! One client program, pointed at one daemon.

use crate::client::{Client, environment, failure, success};
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::time::Duration;

/// A daemon that is up answers a ping at once.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a client command on a machine of normal speed.
const VERB_SECONDS_MAX: u32 = 120;
/// Timeout for other direct API requests.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// A client program bound to one daemon's socket.
#[derive(Debug, Clone)]
pub struct Cli {
    client: Client,
    socket: String,
}

impl Cli {
    /// `socket` is the path of the daemon's unix socket.
    #[must_use]
    pub fn new(client: Client, socket: String) -> Self {
        Self { client, socket }
    }

    /// Returns a handle to the same daemon that uses another client.
    #[must_use]
    pub fn with(&self, client: Client) -> Self {
        Self { client, socket: self.socket.clone() }
    }

    /// Returns the client program.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Path of the API socket.
    #[must_use]
    pub fn socket(&self) -> String {
        self.socket.clone()
    }

    /// Builds a client command that connects to this daemon.
    #[must_use]
    pub fn command(&self, args: &[&str]) -> Command {
        self.client.command(&self.socket, args)
    }

    /// Builds a client command with a timeout, so that a hung command cannot block all tests.
    fn timed(&self, args: &[&str]) -> Command {
        let command = self.command(args);
        let mut timed = Command::new("timeout");
        let seconds = (VERB_SECONDS_MAX * crate::wait::timeout_factor()).to_string();
        timed.args(["--foreground", &seconds]).arg(command.get_program()).args(command.get_args());
        for (key, value) in command.get_envs() {
            timed.env(key, value.unwrap_or_default());
        }
        timed.stdin(Stdio::null());
        timed
    }

    /// Runs a client command that must succeed and returns its output.
    ///
    /// # Errors
    /// The command fails; the error includes its arguments, stdout and stderr.
    pub fn ok(&self, args: &[&str]) -> Result<String> {
        let output = self.timed(args).output().with_context(|| format!("{:?}", self.client.program))?;
        success(&output).with_context(|| format!("{} {}", self.client.label, args.join(" ")))
    }

    /// Runs a client command that must fail and returns its error message.
    ///
    /// # Errors
    /// The command succeeds.
    pub fn refused(&self, args: &[&str]) -> Result<String> {
        let output = self.timed(args).output().with_context(|| format!("{:?}", self.client.program))?;
        failure(&output).with_context(|| format!("{} {}", self.client.label, args.join(" ")))
    }

    /// Runs a client command with `input` on stdin.
    ///
    /// # Errors
    /// The command fails.
    pub fn ok_with_input(&self, args: &[&str], input: &str) -> Result<String> {
        let mut child =
            self.command(args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        child.stdin.take().context("a piped input")?.write_all(input.as_bytes())?;
        success(&child.wait_with_output()?).with_context(|| args.join(" "))
    }

    /// Runs an `inspect` command and returns the first object as JSON.
    ///
    /// # Errors
    /// There is no such object.
    pub fn inspect(&self, args: &[&str]) -> Result<Value> {
        let text = self.ok(args)?;
        let list: Value = serde_json::from_str(&text).with_context(|| text.clone())?;
        list.get(0).cloned().context("an empty list")
    }

    /// Makes the image `busybox` from Debian's static busybox.
    ///
    /// # Errors
    /// When importing fails.
    pub fn import_busybox(&self) -> Result<()> {
        let tar = environment("SKEP_TEST_BUSYBOX_TAR");
        self.ok(&["import", "-c", "CMD [\"sh\"]", &tar.to_string_lossy(), "busybox:latest"]).map(drop)
    }

    /// Builds the image `whoami` from its Dockerfile.
    ///
    /// # Errors
    /// When building fails.
    pub fn build_whoami(&self) -> Result<String> {
        let context = environment("SKEP_TEST_WHOAMI_CONTEXT");
        self.ok(&["build", "-t", "whoami", &context.to_string_lossy()])
    }

    /// Sends one API request on a new connection, with an optional JSON body, and returns the response's status and
    /// body.
    ///
    /// # Errors
    /// The connection fails or breaks, or the response takes longer than `timeout`.
    pub fn request(&self, method: &str, path: &str, body: Option<&Value>, timeout: Duration) -> Result<(u16, String)> {
        let response = self.raw_request(method, path, body, timeout)?;
        let status = response.split(' ').nth(1).and_then(|word| word.parse().ok()).context("no status line")?;
        let body = response.split_once("\r\n\r\n").map_or("", |(_, body)| body);
        Ok((status, body.to_owned()))
    }

    /// Like [`Self::request`], but returns the whole response with its status line and headers.
    ///
    /// # Errors
    /// The connection fails or breaks, or the response takes longer than `timeout`.
    pub fn raw_request(&self, method: &str, path: &str, body: Option<&Value>, timeout: Duration) -> Result<String> {
        let mut stream = UnixStream::connect(&self.socket)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;
        let body = body.map(Value::to_string).unwrap_or_default();
        let head = "Host: skep\r\nContent-Type: application/json\r\nContent-Length";
        write!(stream, "{method} {path} HTTP/1.0\r\n{head}: {}\r\n\r\n{body}", body.len())?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response)?;
        Ok(String::from_utf8_lossy(&response).into_owned())
    }

    /// Sends a GET request and parses the response as JSON.
    ///
    /// # Errors
    /// There is no response, or it is an error.
    pub fn get(&self, path: &str) -> Result<Value> {
        let (status, body) = self.request("GET", path, None, RESPONSE_TIMEOUT)?;
        ensure!(status == 200, "GET {path}: {status}: {body}");
        serde_json::from_str(&body).with_context(|| body)
    }

    /// Pings the daemon.
    ///
    /// # Errors
    /// The daemon does not respond.
    pub fn ping(&self) -> Result<()> {
        let (status, body) = self.request("GET", "/_ping", None, PING_TIMEOUT)?;
        ensure!(status == 200, "{status}: {body}");
        Ok(())
    }
}
