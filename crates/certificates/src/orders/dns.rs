//! Publishes and removes the TXT record of a DNS-01 challenge. The record is noted in the store before it is added, so
//! that the next leader can remove it.

use crate::dns::resolver::{Resolver, parse_name};
use crate::dns::{Change, http_providers, rfc2136};
use crate::dns_provider::{DnsProvider, ProviderApi};
use crate::orders::context::OrderContext;
use crate::records::{read_record, update_record};
use futures_util::future::join_all;
use hickory_proto::rr::Name;
use skep_jobs::TICK;
use skep_model::certificate_orders::schedule::TxtRecord;
use skep_model::{Error, Result};
use std::time::Duration;
use tokio::time::Instant;

/// For how long after an order the removal of its record is tried.
const REMOVAL_PERIOD: Duration = Duration::from_secs(24 * 3600);

/// Adds the record for `host` through the provider in the secret `provider`, and waits until the zone's authoritative
/// servers have it. The caller holds the host's TXT record lock.
pub(super) async fn publish_txt_record(
    context: &OrderContext,
    host: &str,
    provider: &str,
    value: String,
) -> Result<()> {
    let provider = load_provider(context, provider)?;
    let resolver = match provider.resolvers.is_empty() {
        true => Resolver::of_system().await?,
        false => Resolver(provider.resolvers.clone()),
    };
    let start = parse_name(&format!("_acme-challenge.{}", host.trim_start_matches("*.")))?;
    let publish = |name| publish_at(context, host, &provider, &resolver, name, value.clone());
    // A wildcard's target is tried too: the credentials may cover only its zone.
    let Err(error) = async { publish(resolver.follow_cnames(&start).await?).await }.await else { return Ok(()) };
    // If this look-up fails as well, the first error says more.
    if !resolver.has_wildcard_cname(&start).await.unwrap_or(false) {
        return Err(error);
    }
    tracing::debug!(host, %error, "the target of a wildcard CNAME cannot hold the challenge's record");
    publish(start).await
}

async fn publish_at(
    context: &OrderContext,
    host: &str,
    provider: &DnsProvider,
    resolver: &Resolver,
    name: Name,
    value: String,
) -> Result<()> {
    remove_txt_record(context, host).await;
    let zone = match &provider.api {
        ProviderApi::Rfc2136(api) => rfc2136::primary(api).await?.find_zone(&name).await?,
        ProviderApi::Cloudflare(_) | ProviderApi::Hook(_) => resolver.find_zone(&name).await?,
    };
    let record = TxtRecord {
        provider: provider.secret_name.clone(),
        zone: zone.to_ascii(),
        name: name.to_ascii(),
        value,
        ..TxtRecord::default()
    };
    update_record(&context.control, host, None, |stored, _| stored.txt_record = Some(record.clone())).await?;
    apply(provider, Change::Add, &record).await?;
    wait_for_propagation(resolver, &zone, &name, &record.value, provider.propagation_timeout).await
}

/// Removes the record that is noted for `host`, if there is one. After a failure the note stays, for another try. The
/// caller holds the host's TXT record lock.
pub(super) async fn remove_txt_record(context: &OrderContext, host: &str) {
    let stored = read_record(&context.control, host);
    let Some(record) = stored.txt_record else { return };
    let removed = async { apply(&load_provider(context, &record.provider)?, Change::Remove, &record).await };
    match removed.await {
        Ok(()) => {}
        Err(error) if skep_os::now().duration_since(stored.attempted_at) < REMOVAL_PERIOD => {
            return tracing::debug!(host, %error, "the TXT record of a challenge may remain for now");
        }
        Err(error) => tracing::warn!(name = record.name, %error, "a challenge's TXT record may remain: delete it"),
    }
    if let Err(error) = update_record(&context.control, host, None, |stored, _| stored.txt_record = None).await {
        tracing::debug!(host, %error, "cannot note the removal of a TXT record");
    }
}

fn load_provider(context: &OrderContext, name: &str) -> Result<DnsProvider> {
    let secret = context.control.unredacted_secret(name, None);
    DnsProvider::from_secret(&secret.ok_or_else(|| Error::not_found(format!("secret not found: {name}")))?.spec)
}

async fn apply(provider: &DnsProvider, change: Change, record: &TxtRecord) -> Result<()> {
    let applied = match &provider.api {
        ProviderApi::Rfc2136(api) => rfc2136::apply(api, change, record).await,
        ProviderApi::Cloudflare(api) => http_providers::apply_at_cloudflare(api, change, record).await,
        ProviderApi::Hook(hook) => http_providers::apply_through_hook(hook, change, record).await,
    };
    let secret = &provider.secret_name;
    applied.map_err(|error| error.context(format!("cannot change TXT record {} with secret {secret}", record.name)))
}

/// Waits until every authoritative server that responds has the value. If none responds, as behind a firewall that
/// lets only the resolver out, the resolver must have it.
async fn wait_for_propagation(
    resolver: &Resolver,
    zone: &Name,
    name: &Name,
    value: &str,
    limit: Duration,
) -> Result<()> {
    let servers = resolver.name_servers(zone).await?;
    let deadline = Instant::now() + limit;
    loop {
        let answers = join_all(servers.iter().map(|(_, server)| server.has_txt_value(name, value))).await;
        let lacking = servers.iter().zip(&answers).find(|(_, answer)| matches!(answer, Ok(false)));
        let place = match lacking {
            Some(((server, _), _)) => format!("name server {server}"),
            None if answers.iter().any(Result::is_ok) => return Ok(()),
            None if resolver.has_txt_value(name, value).await == Ok(true) => return Ok(()),
            None => format!("the resolver, and no name server of {zone} responds"),
        };
        if Instant::now() >= deadline {
            return Err(Error::unavailable(format!(
                "after {} s, TXT record {name} has not reached {place}: check the zone's servers, or raise \
                 DNS_PROPAGATION_TIMEOUT",
                limit.as_secs()
            )));
        }
        tokio::time::sleep(TICK).await;
    }
}
