//! The app and the client of the scenarios for route settings.

use super::super::common::{form, own};
use super::super::https::own_certificate;
use crate::swarm::settled;
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use skep_conformance::{HostNodejs, Lab, Node, wait};

pub(super) const SERVER: &str = include_str!("server.js");
pub(super) const ON_H2: &str = "--constraint node.hostname==h2";

#[derive(Debug)]
pub(super) struct Response {
    pub(super) status: u16,
    head: String,
    pub(super) body: String,
}

impl Response {
    /// Returns the header's values, joined by commas.
    pub(super) fn header(&self, name: &str) -> String {
        let fields = self.head.lines().filter_map(|line| line.split_once(':'));
        let values = fields.filter(|(own, _)| own.eq_ignore_ascii_case(name)).map(|(_, value)| value.trim());
        values.collect::<Vec<_>>().join(",")
    }

    /// Returns the request as the task has received it.
    pub(super) fn echo(&self) -> Result<Value> {
        ensure!(self.status == 200, "{self:?}");
        serde_json::from_str(&self.body).with_context(|| format!("{self:?}"))
    }
}

/// Sends a request from the outside machine to `node`, whatever the URL's host is.
pub(super) fn request(lab: &Lab, node: &Node, url: &str, options: &[&str]) -> Result<Response> {
    request_to(lab, &format!("{}:", node.address()), url, options)
}

/// Like [`request`], to `ADDRESS:[PORT]`.
pub(super) fn request_to(lab: &Lab, address: &str, url: &str, options: &[&str]) -> Result<Response> {
    let target = format!("::{address}");
    let curl = ["curl", "-sSik", "--noproxy", "*", "--path-as-is", "--max-time", "30", "--connect-to", &target, url];
    let output = lab.outside_ok(&[&curl[..], options].concat())?;
    let (head, body) = output.split_once("\r\n\r\n").unwrap_or((&output, ""));
    let status = head.split_whitespace().nth(1).with_context(|| output.clone())?.parse()?;
    Ok(Response { status, head: head.to_owned(), body: body.to_owned() })
}

/// Checks that a request gets `status` through `node`, and returns the response.
pub(super) fn expect(lab: &Lab, node: &Node, status: u16, url: &str, options: &[&str]) -> Result<Response> {
    let response = request(lab, node, url, options)?;
    ensure!(response.status == status, "{url} {options:?} through {}: {response:?}", node.name());
    Ok(response)
}

/// Waits until a request gets `status` through every node.
pub(super) fn await_status(lab: &Lab, status: u16, url: &str, options: &[&str]) -> Result<()> {
    lab.nodes().iter().try_for_each(|node| wait::until(url, || expect(lab, node, status, url, options)).map(drop))
}

/// Forms a swarm with one manager and the secrets `app.test` (a certificate) and `staff` (ann's password is `pw`).
pub(super) fn form_with_secrets(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    own_certificate(manager, "app.test")?;
    manager.ok_with_input(&["secret", "create", "staff", "-"], &htpasswd(lab, "-B", "ann")?).map(drop)
}

pub(super) fn htpasswd(lab: &Lab, scheme: &str, user: &str) -> Result<String> {
    lab.outside_ok(&["htpasswd", "-nb", scheme, user, "pw"])
}

/// Starts the app as the service `name`. `words` are further flags that may contain spaces.
pub(super) fn start_app(lab: &Lab, name: &str, replicas: usize, flags: &str, words: &[&str]) -> Result<()> {
    let nodejs = HostNodejs::find()?;
    let mounts = nodejs.mount_flags();
    let common = "--secret app.test -e TASK={{.Task.ID}} --https-challenge none";
    let line = format!("service create -d --name {name} --replicas {replicas} {common} {mounts} {flags}");
    let command = ["busybox", &nodejs.program, "-e", SERVER];
    own(lab.node(1)).ok(&line.split_whitespace().chain(words.iter().copied()).chain(command).collect::<Vec<_>>())?;
    settled(lab.node(1), name, replicas).map(drop)
}

/// Waits until the access log of `service` has a line for which `is_wanted` holds.
pub(super) fn await_log_line(lab: &Lab, service: &str, is_wanted: impl Fn(&Value) -> bool) -> Result<Value> {
    wait::until("a line in the access log", || {
        let log = own(lab.node(1)).ok(&["service", "access-log", service])?;
        let lines = log.lines().map(serde_json::from_str).collect::<Result<Vec<Value>, _>>()?;
        lines.into_iter().find(&is_wanted).context(log)
    })
}
