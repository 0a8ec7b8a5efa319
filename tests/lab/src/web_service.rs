//! The workload of tests and benchmarks that observe traffic under faults: `whoami` services on one overlay, whose
//! tasks answer with the host name of their node, and a client task on every node.

use crate::frontend::{ClientTask, Frontend, attempt_timeout};
use crate::{Cli, Lab, wait};
use anyhow::{Result, ensure};
use std::collections::BTreeSet;
use std::time::Duration;

/// Name of the global service whose tasks are the clients.
pub const CLIENT: &str = "client";
/// The service that most tests use.
pub const WEB: WebService = WebService { name: "web", port: 8080 };
/// Requests per machine of the lab in one check, so that round-robin balancing reaches each backend repeatedly.
const REQUESTS_PER_MACHINE: usize = 3;
/// Other clients advance the same round-robin counter, so one series of requests can miss a backend.
const SERIES_MAX: usize = 4;

/// Creates the overlay and the service [`CLIENT`]. The nodes need the image `whoami`.
///
/// # Errors
/// A command fails.
pub fn create_overlay_and_clients(manager: &Cli, client_flags: &str) -> Result<()> {
    manager.ok(&["network", "create", "--driver", "overlay", "--subnet", "10.77.0.0/16", "back"])?;
    create_on_overlay(manager, CLIENT, &format!("--mode global {client_flags}"))
}

/// Creates a `whoami` service on the overlay, without waiting for its tasks. `flags` are split at whitespace.
///
/// # Errors
/// The command fails.
pub fn create_on_overlay(manager: &Cli, name: &str, flags: &str) -> Result<()> {
    let common = "--detach --no-resolve-image --network back --hostname {{.Node.Hostname}}";
    let line = format!("service create {common} --name {name} {flags} whoami");
    manager.ok(&line.split_whitespace().collect::<Vec<_>>()).map(drop)
}

/// A service with a VIP on the overlay and a port in the routing mesh. Its methods take machines by number.
#[derive(Debug, Clone, Copy)]
pub struct WebService {
    pub name: &'static str,
    /// The published port.
    pub port: u16,
}

impl WebService {
    /// Creates the service, without waiting for its tasks.
    ///
    /// # Errors
    /// The command fails.
    pub fn create(self, manager: &Cli, flags: &str) -> Result<()> {
        create_on_overlay(manager, self.name, &format!("--publish {}:80 {flags}", self.port))
    }

    /// Returns the published port and the VIP on each of `nodes`.
    ///
    /// # Errors
    /// One of them has no running daemon or no client task.
    pub fn frontends(self, lab: &Lab, nodes: &[usize]) -> Result<Vec<Frontend>> {
        let mut frontends = Vec::new();
        for node in nodes.iter().map(|number| lab.node(*number)) {
            frontends.push(Frontend::mesh(lab, node, self.port)?);
            frontends.push(Frontend::vip(&ClientTask::find(node, CLIENT)?, self.name)?);
        }
        Ok(frontends)
    }

    /// Waits until [`ensure_served_by`] holds for the frontends on the nodes `through`, and returns those.
    ///
    /// # Errors
    /// It does not hold within the default deadline.
    pub fn wait_until_served_by(self, lab: &Lab, through: &[usize], backends: &[usize]) -> Result<Vec<Frontend>> {
        wait::until(&format!("{} to be served by the machines {backends:?}", self.name), || {
            // The client tasks are replaced on a node that the leader has marked down.
            let frontends = self.frontends(lab, through)?;
            ensure_served_by(lab, &frontends, backends, attempt_timeout())?;
            Ok(frontends)
        })
    }
}

/// Checks that a series of requests through each frontend is answered by exactly the machines `backends`.
///
/// # Errors
/// A request fails, or other machines answer.
pub fn ensure_served_by(lab: &Lab, frontends: &[Frontend], backends: &[usize], timeout: Duration) -> Result<()> {
    for frontend in frontends {
        let expected = host_names(lab, backends);
        let mut hosts = BTreeSet::new();
        for _ in 0..SERIES_MAX {
            hosts.extend(frontend.responding_hosts(REQUESTS_PER_MACHINE * lab.nodes().len(), timeout)?);
            if hosts.is_superset(&expected) {
                break;
            }
        }
        ensure!(hosts == expected, "{frontend} is served by {hosts:?}");
    }
    Ok(())
}

/// Returns the host names of the machines with these numbers.
#[must_use]
pub fn host_names(lab: &Lab, machines: &[usize]) -> BTreeSet<String> {
    machines.iter().map(|number| lab.node(*number).name().to_owned()).collect()
}
