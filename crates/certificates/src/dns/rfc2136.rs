//! Changes records with a dynamic update (RFC 2136) that is signed with TSIG (RFC 8945).

use super::resolver::{Resolver, exchange_over_tcp, parse_name};
use super::{Change, HostRecords, owner_record_name};
use crate::dns_provider::{Rfc2136, TsigHash};
use hickory_proto::op::{Message, ResponseCode, UpdateMessage, update_message};
use hickory_proto::rr::rdata::TXT;
use hickory_proto::rr::rdata::tsig::TsigAlgorithm;
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordSet, RecordType, TSigner};
use skep_model::address_records;
use skep_model::certificate_orders::schedule::TxtRecord;
use skep_model::{Error, Result};
use std::collections::BTreeSet;
use std::net::IpAddr;

const TTL_S: u32 = 10;
/// The difference between the clocks that a signature allows, as RFC 8945 recommends.
const FUDGE_S: u16 = 300;

/// Returns a resolver that asks the server that takes the updates.
pub(crate) async fn primary(api: &Rfc2136) -> Result<Resolver> {
    let found = tokio::net::lookup_host(&api.server).await;
    Ok(Resolver(found.map_err(|error| Error::unavailable(format!("RFC2136_NAMESERVER: {error}")))?.collect()))
}

pub(crate) async fn apply(api: &Rfc2136, change: Change, record: &TxtRecord) -> Result<()> {
    let zone = parse_name(&record.zone)?;
    let name = parse_name(&record.name)?;
    if !zone.zone_of(&name) {
        return Err(Error::invalid(format!("{name} is not in the zone {zone}")));
    }
    let data = RData::TXT(TXT::try_from(record.value.clone()).map_err(dns_error)?);
    let records = RecordSet::from(Record::from_rdata(name, TTL_S, data));
    let request = match change {
        Change::Add => update_message::append(records, zone.clone(), false, false),
        Change::Remove => update_message::delete_by_rdata(records, zone.clone(), false),
    };
    send_update(api, request, &zone).await
}

pub(crate) async fn read_host(api: &Rfc2136, host: &str, owner: &str) -> Result<HostRecords> {
    let server = primary(api).await?;
    Ok(HostRecords {
        addresses: server.addresses(host).await?.into_iter().collect(),
        is_alias: server.find_cname(&parse_name(host)?).await?.is_some(),
        is_owned: server.has_txt_value(&parse_name(&owner_record_name(host))?, owner).await?,
    })
}

/// Replaces the addresses and the owner of `host` in one transaction.
pub(crate) async fn write_host(api: &Rfc2136, host: &str, owner: &str, addresses: &BTreeSet<IpAddr>) -> Result<()> {
    let name = parse_name(host)?;
    let owner_name = parse_name(&owner_record_name(host))?;
    let zone = primary(api).await?.find_zone(&name).await?;
    let record = |name: &Name, data| Record::from_rdata(name.clone(), address_records::TTL_S, data);
    let owner = record(&owner_name, RData::TXT(TXT::try_from(owner.to_owned()).map_err(dns_error)?));
    let mut request = update_message::delete_rrset(owner.clone(), zone.clone(), false);
    request.add_update(owner);
    // A key may lack the right for CNAME records.
    let alias = primary(api).await?.find_cname(&name).await?.map(|_| RecordType::CNAME);
    for kind in [RecordType::A, RecordType::AAAA].into_iter().chain(alias) {
        let mut deletion = Record::update0(name.clone(), 0, kind);
        deletion.dns_class = DNSClass::ANY;
        request.add_update(deletion);
    }
    request.add_updates(addresses.iter().map(|address| record(&name, RData::from(*address))));
    send_update(api, request, &zone).await
}

async fn send_update(api: &Rfc2136, mut request: Message, zone: &Name) -> Result<()> {
    let verifier = request.finalize(&signer(api)?, skep_os::now().as_secs().unsigned_abs()).map_err(dns_error)?;
    let response = send(api, &request.to_vec().map_err(dns_error)?).await?;
    match Message::from_vec(&response).map_err(dns_error)?.metadata.response_code {
        ResponseCode::NoError => {}
        code => {
            return Err(Error::unavailable(format!(
                "the server responds \"{code}\": check the TSIG key, its right to update the zone {}, and the clocks",
                zone.to_ascii()
            )));
        }
    }
    if let Some(mut verifier) = verifier {
        verifier.verify(&response).map_err(|error| dns_error(error).context("the response's signature is wrong"))?;
    }
    Ok(())
}

fn signer(api: &Rfc2136) -> Result<TSigner> {
    let algorithm = match api.algorithm {
        TsigHash::Sha256 => TsigAlgorithm::HmacSha256,
        TsigHash::Sha384 => TsigAlgorithm::HmacSha384,
        TsigHash::Sha512 => TsigAlgorithm::HmacSha512,
    };
    // The parser's message would quote the value, which may be the key in the wrong line.
    let name = parse_name(&api.key_name).map_err(|_| Error::invalid("RFC2136_TSIG_KEY is not the name of a key"))?;
    TSigner::new(api.key.clone(), algorithm, name, FUDGE_S).map_err(dns_error)
}

async fn send(api: &Rfc2136, request: &[u8]) -> Result<Vec<u8>> {
    let mut reason = "RFC2136_NAMESERVER has no address".to_owned();
    for server in primary(api).await?.0 {
        match exchange_over_tcp(server, request).await {
            Ok(response) => return Ok(response),
            Err(error) => reason = format!("{server}: {error}"),
        }
    }
    Err(Error::unavailable(reason))
}

fn dns_error(error: impl std::fmt::Display) -> Error {
    Error::unavailable(error.to_string())
}
