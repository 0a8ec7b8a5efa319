//! A minimal HTTP client that uses almost no CPU, because sixteen of them share two cores with the engine being
//! measured.

use super::api::{VERSION, service};
use anyhow::{Context, Result, ensure};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

pub(crate) struct Writer(BufReader<UnixStream>);

impl Writer {
    pub(crate) fn connect(socket: &Path) -> Result<Self> {
        Ok(Self(BufReader::new(UnixStream::connect(socket)?)))
    }

    /// Creates a service with zero replicas.
    pub(crate) fn create_idle_service(&mut self, name: &str) -> Result<()> {
        let body = service(name, 0).to_string();
        let head = format!("POST /{VERSION}/services/create HTTP/1.1\r\nHost: engine\r\n");
        let kind = format!("Content-Type: application/json\r\nContent-Length: {}\r\n\r\n", body.len());
        self.0.get_ref().write_all([head, kind, body].concat().as_bytes())?;
        let (status, response) = self.read_response()?;
        ensure!(status == "201", "create {name}: {status} {}", String::from_utf8_lossy(&response));
        Ok(())
    }

    /// Reads a response's status and body. Both engines send `Content-Length` for short responses.
    fn read_response(&mut self) -> Result<(String, Vec<u8>)> {
        let mut line = String::new();
        self.0.read_line(&mut line)?;
        let status = line.split(' ').nth(1).context("no answer")?.to_owned();
        let mut length = None;
        loop {
            line.clear();
            self.0.read_line(&mut line)?;
            match line.trim_end().split_once(": ") {
                Some((name, value)) if name.eq_ignore_ascii_case("content-length") => length = Some(value.parse()?),
                Some(_) => {}
                None => break,
            }
        }
        let mut body = vec![0; length.context("an answer without its length")?];
        self.0.read_exact(&mut body)?;
        Ok((status, body))
    }
}
