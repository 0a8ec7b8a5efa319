//! The leader's job that keeps the A and AAAA records of host names on the live ingress nodes.
//!
//! It stores nothing. A TXT record beside each name says which swarm may change it.

mod liveness;

use crate::dns::http_providers::CloudflareHost;
use crate::dns::{HostRecords, rfc2136};
use crate::dns_provider::{DnsProvider, ProviderApi};
use liveness::Liveness;
use skep_jobs::{TICK, record_job_outcome, supported_services};
use skep_manager::ControlApi;
use skep_model::address_records::{RecordRequest, TOPIC, requested_records};
use skep_model::secret::SecretSpec;
use skep_model::{Error, Result};
use skep_recurring::Backoff;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// How often unchanged records are read again, to repair what others have changed.
const CHECK_INTERVAL: Duration = Duration::from_secs(300);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(30));

#[derive(Clone, PartialEq)]
struct Host {
    request: RecordRequest,
    provider: Option<SecretSpec>,
}

/// One task for each host, so that a provider that hangs delays no other.
struct HostJob {
    host: Host,
    outcome: watch::Receiver<Option<Result<()>>>,
    _task: JoinSet<()>,
}

/// Runs until the future is dropped.
pub async fn run(control: &ControlApi) {
    let Ok(cluster) = control.redacted_cluster() else { return };
    let owner = format!("skep-swarm={}", cluster.id);
    let (sender, liveness) = watch::channel(None);
    let mut jobs = BTreeMap::new();
    let supervise = async {
        loop {
            update_jobs(control, &mut jobs, &owner, &liveness);
            report_outcomes(control, &jobs).await;
            tokio::time::sleep(TICK).await;
        }
    };
    tokio::select! {
        () = liveness::watch_nodes(control, sender) => {}
        () = supervise => {}
    }
}

fn update_jobs(
    control: &ControlApi,
    jobs: &mut BTreeMap<String, HostJob>,
    owner: &str,
    liveness: &watch::Receiver<Option<Liveness>>,
) {
    let mut wanted = BTreeMap::new();
    for service in supported_services(control) {
        for request in requested_records(&service.spec.labels) {
            let secret = request.provider.as_ref().and_then(|name| control.unredacted_secret(name, Some(&service)));
            if request.takes_over || !wanted.contains_key(&request.host) {
                wanted.insert(request.host.clone(), Host { request, provider: secret.map(|secret| secret.spec) });
            }
        }
    }
    jobs.retain(|name, job| wanted.get(name) == Some(&job.host));
    for (name, host) in wanted {
        jobs.entry(name).or_insert_with(|| {
            let (sender, outcome) = watch::channel(None);
            let mut task = JoinSet::new();
            task.spawn(keep_host(host.clone(), owner.to_owned(), liveness.clone(), sender));
            HostJob { host, outcome, _task: task }
        });
    }
}

async fn report_outcomes(control: &ControlApi, jobs: &BTreeMap<String, HostJob>) {
    for service in supported_services(control) {
        let requests = requested_records(&service.spec.labels);
        let outcomes: Option<Vec<_>> = requests.iter().map(|it| jobs.get(&it.host)?.outcome.borrow().clone()).collect();
        let Some(outcomes) = outcomes else { continue };
        let failures: BTreeSet<_> = outcomes.into_iter().filter_map(Result::err).map(|error| error.message).collect();
        let reasons = Vec::from_iter(failures).join("; ");
        if !reasons.is_empty() || service.troubles.contains_key(TOPIC) {
            let outcome = if reasons.is_empty() { Ok(()) } else { Err(Error::unavailable(reasons)) };
            record_job_outcome(control, &service.id, TOPIC, &outcome).await;
        }
    }
}

async fn keep_host(
    host: Host,
    owner: String,
    mut liveness: watch::Receiver<Option<Liveness>>,
    outcomes: watch::Sender<Option<Result<()>>>,
) {
    let mut backoff = RETRY_BACKOFF;
    loop {
        let nodes = liveness.borrow_and_update().clone();
        let mut pause = CHECK_INTERVAL;
        if let Some(nodes) = nodes {
            let updated = Box::pin(update_host(&host, &owner, &nodes)).await;
            match updated {
                Ok(()) => backoff.reset(),
                Err(_) => pause = backoff.next_delay(),
            }
            let outcome = updated.and_then(|()| nodes.problem.map(Error::unavailable).map_or(Ok(()), Err));
            outcomes.send_replace(Some(outcome.map_err(|error| error.context(&host.request.host))));
        }
        if let Ok(Err(_job_has_ended)) = tokio::time::timeout(pause, liveness.changed()).await {
            return;
        }
    }
}

async fn update_host(host: &Host, owner: &str, nodes: &Liveness) -> Result<()> {
    let RecordRequest { host: name, takes_over, .. } = &host.request;
    let addresses = match DnsProvider::from_secret(host.provider.as_ref().ok_or_else(no_provider_error)?)?.api {
        ProviderApi::Rfc2136(api) => {
            let present = rfc2136::read_host(&api, name, owner).await?;
            let Some(addresses) = plan(&present, nodes, *takes_over)? else { return Ok(()) };
            rfc2136::write_host(&api, name, owner, &addresses).await?;
            // A server accepts records below a delegation, and never serves them.
            if rfc2136::read_host(&api, name, owner).await?.addresses != addresses {
                return Err(Error::unavailable(
                    "the server accepts the records, but does not serve them: if the name is delegated, set \
                     RFC2136_NAMESERVER to the server of that zone",
                ));
            }
            addresses
        }
        ProviderApi::Cloudflare(api) => {
            let present = CloudflareHost::read(&api, name).await?;
            let Some(addresses) = plan(&present.records(owner), nodes, *takes_over)? else { return Ok(()) };
            present.write(owner, &addresses).await?;
            addresses
        }
        ProviderApi::Hook(_) => return Err(no_provider_error()),
    };
    tracing::info!(host = name, ?addresses, "updated the DNS records of a host");
    Ok(())
}

pub(crate) fn no_provider_error() -> Error {
    Error::invalid("https-records needs a DNS provider: set https-dns to a secret for RFC 2136 or Cloudflare")
}

/// Returns the addresses to write, or `None` to leave the records as they are.
fn plan(present: &HostRecords, nodes: &Liveness, takes_over: bool) -> Result<Option<BTreeSet<IpAddr>>> {
    let is_foreign = present.is_alias || (!present.is_owned && !present.addresses.is_empty());
    if is_foreign && !takes_over {
        return Err(Error::conflict(
            "it has records that this swarm has not made: delete them, or set https-records to take-over",
        ));
    }
    if nodes.live.is_empty() {
        return Ok(None);
    }
    let mut wanted = &nodes.live | &(&nodes.undecided & &present.addresses);
    // Many clients have no IPv6.
    if !is_foreign && !wanted.iter().any(IpAddr::is_ipv4) {
        wanted.extend(present.addresses.iter().filter(|address| address.is_ipv4()));
    }
    Ok((is_foreign || wanted != present.addresses).then_some(wanted))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(numbers: &[u8]) -> BTreeSet<IpAddr> {
        numbers.iter().map(|number| [192, 0, 2, *number].into()).collect()
    }

    #[test]
    fn records_follow_the_nodes_but_are_neither_emptied_nor_taken_unasked() {
        let nodes = |live, undecided| Liveness { live: set(live), undecided: set(undecided), problem: None };
        let own = HostRecords { addresses: set(&[1, 2]), is_alias: false, is_owned: true };
        assert_eq!(plan(&own, &nodes(&[1, 3], &[]), false), Ok(Some(set(&[1, 3]))));
        assert_eq!(plan(&own, &nodes(&[1], &[2, 3]), false), Ok(None));
        assert_eq!(plan(&own, &nodes(&[], &[]), false), Ok(None));
        let foreign = HostRecords { is_owned: false, ..own };
        assert!(plan(&foreign, &nodes(&[1, 2], &[]), false).is_err());
        assert_eq!(plan(&foreign, &nodes(&[1, 2], &[]), true), Ok(Some(set(&[1, 2]))));
        assert_eq!(plan(&HostRecords::default(), &nodes(&[1], &[]), false), Ok(Some(set(&[1]))));
    }
}
