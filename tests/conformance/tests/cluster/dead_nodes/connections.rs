//! Open connections survive a short outage of their backend's node, and are reset when that node is lost.

use super::{ALL, WORKERS, form_with_web, request_timeout};
use anyhow::{Context, Result, bail, ensure};
use skep_conformance::{Lab, wait};
use skep_lab::frontend::{Connection, Frontend, is_reset};
use skep_lab::web_service::WEB;
use std::time::{Duration, Instant};

/// Long enough for the peers to stop sending new connections to the node.
const SHORT_OUTAGE: Duration = Duration::from_millis(2500);
/// A busy machine may restore the link late. After a longer outage than this, a broken connection proves nothing.
const SHORT_OUTAGE_MAX: Duration = Duration::from_millis(3500);
const OUTAGE_ATTEMPTS_MAX: usize = 5;

pub(super) fn outage_and_loss(lab: &Lab) -> Result<()> {
    form_with_web(lab)?;
    short_outage_breaks_no_connection(lab)?;
    loss_resets_connections(lab)?;
    WEB.wait_until_served_by(lab, WORKERS, WORKERS)?;
    lab.mend(&[1])?;
    WEB.wait_until_served_by(lab, ALL, ALL).map(drop)
}

fn short_outage_breaks_no_connection(lab: &Lab) -> Result<()> {
    for _ in 0..OUTAGE_ATTEMPTS_MAX {
        let frontends = WEB.wait_until_served_by(lab, WORKERS, ALL)?;
        let mut active = OpenConnections::to_host(&frontends, "h1")?;
        let mut idle = OpenConnections::to_host(&frontends, "h1")?;
        let begin = Instant::now();
        lab.cut(&[1])?;
        std::thread::sleep(SHORT_OUTAGE.saturating_sub(begin.elapsed()));
        let sent = active.each(Connection::send);
        lab.mend(&[1])?;
        let outage = begin.elapsed();
        let outcome = sent
            .and_then(|()| active.each(|connection| connection.receive(request_timeout()).map(drop)))
            .and_then(|()| idle.ensure_answered());
        if outcome.is_ok() || outage <= SHORT_OUTAGE_MAX {
            return outcome.with_context(|| format!("after an outage of {outage:?}"));
        }
    }
    bail!("connections broke, but this machine is too busy to end an outage within {SHORT_OUTAGE_MAX:?}")
}

/// Leaves the first machine disconnected.
fn loss_resets_connections(lab: &Lab) -> Result<()> {
    let frontends = WEB.wait_until_served_by(lab, WORKERS, ALL)?;
    let mut active = OpenConnections::to_host(&frontends, "h1")?;
    let mut idle = OpenConnections::to_host(&frontends, "h1")?;
    let mut unaffected = OpenConnections::to_host(&frontends, "h3")?;
    lab.cut(&[1])?;
    active.each(Connection::send)?;
    // TCP retransmits these requests, so their reset shows that the nodes have given the peer up.
    active
        .each(|connection| ensure_reset(&connection.receive(wait::DEADLINE * wait::timeout_factor())))
        .context("a request that was sent just after the loss")?;
    idle.each(|connection| ensure_reset(&connection.request(request_timeout()))).context("an idle connection")?;
    unaffected.ensure_answered().context("a connection to a node that is alive")
}

fn ensure_reset(outcome: &Result<String>) -> Result<()> {
    ensure!(is_reset(outcome), "not reset: {:?}", outcome.as_ref().map_err(|error| format!("{error:#}")));
    Ok(())
}

/// One connection through each of several frontends, all to the same task.
pub(crate) struct OpenConnections<'a>(Vec<(&'a Frontend, Connection)>);

impl<'a> OpenConnections<'a> {
    pub(crate) fn to_host(frontends: &'a [Frontend], host: &str) -> Result<Self> {
        let connections = frontends.iter().map(|frontend| Ok((frontend, frontend.connect_to_host(host)?)));
        connections.collect::<Result<_>>().map(Self)
    }

    pub(crate) fn ensure_answered(&mut self) -> Result<()> {
        self.each(|connection| connection.request(request_timeout()).map(drop))
    }

    fn each(&mut self, action: impl Fn(&mut Connection) -> Result<()>) -> Result<()> {
        self.0.iter_mut().try_for_each(|(frontend, connection)| {
            action(connection).with_context(|| format!("an open connection through {frontend}"))
        })
    }
}
