//! DNS message handling: turns a query's bytes into a response, or a decision to forward it. Handles arbitrary input.

use super::lookup::{LookupResult, lookup_name, may_forward};
use crate::desired_state::DesiredState;
use rand::seq::SliceRandom;
use simple_dns::rdata::{A, AAAA, OPT, PTR, RData};
use simple_dns::{CLASS, Name, OPCODE, Packet, PacketFlag, QCLASS, QTYPE, Question, RCODE, ResourceRecord, TYPE};
use std::net::IpAddr;
use std::path::Path;

/// TTL of all records. Short, because tasks come and go.
const TTL_SECONDS: u32 = 3;
const HEADER_LENGTH: usize = 12;
const LABEL_LENGTH_MAX: u8 = 63;
/// Mask of the response code in the header's fourth byte.
pub(super) const REPLY_CODE_MASK: u8 = 0x0f;
const NO_SUCH_NAME: u8 = 3;
/// The largest UDP message for a client without EDNS.
const UDP_LENGTH_DEFAULT: usize = 512;
/// Maximum UDP response size regardless of the client's limit, to avoid fragmentation.
const UDP_LENGTH_MAX: usize = 1232;
/// Length of the shortest address record, whose name is a compression pointer to the question.
const RECORD_LENGTH_MIN: usize = 16;

/// The transport of a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DnsTransport {
    Udp,
    Tcp,
}

/// How to handle a DNS query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum QueryOutcome {
    Reply(Vec<u8>),
    /// Forward the query to the upstream name servers. If `may_be_ours` is set, an NXDOMAIN from them cannot be
    /// trusted, because the name could belong to a swarm service or container that this node has not been told about
    /// yet.
    Forward {
        may_be_ours: bool,
    },
    /// The packet is not a query and is dropped.
    Ignore,
}

/// Handles a query from a container's namespace.
pub fn handle_query(desired: &DesiredState, namespace: &Path, query: &[u8], transport: DnsTransport) -> QueryOutcome {
    match answer_or_forward(desired, namespace, query, transport) {
        // Queries of other classes and of unknown types are not looked up, and carry a name just as well.
        QueryOutcome::Forward { .. } if !may_forward(desired, namespace) => {
            QueryOutcome::Reply(build_servfail_response(query))
        }
        outcome => outcome,
    }
}

fn answer_or_forward(desired: &DesiredState, namespace: &Path, query: &[u8], transport: DnsTransport) -> QueryOutcome {
    let is_query = query.get(2).is_some_and(|flags| flags & 0x80 == 0);
    if query.len() < HEADER_LENGTH || !is_query {
        return QueryOutcome::Ignore;
    }
    let Ok(packet) = Packet::parse(query) else {
        return handle_unparsable_query(query);
    };
    let [question] = packet.questions.as_slice() else {
        return build_reply(&packet, RCODE::FormatError, Vec::new(), transport);
    };
    if packet.opcode() != OPCODE::StandardQuery {
        return build_reply(&packet, RCODE::NotImplemented, Vec::new(), transport);
    }
    if !matches!(question.qclass, QCLASS::CLASS(CLASS::IN) | QCLASS::ANY) {
        return QueryOutcome::Forward { may_be_ours: false };
    }
    let name = question.qname.to_string().to_ascii_lowercase();
    match lookup_name(desired, namespace, name.trim_end_matches('.')) {
        LookupResult::Addresses(mut addresses) => {
            addresses.shuffle(&mut rand::rng());
            let records = addresses.into_iter().filter_map(|address| address_record(question, address));
            build_reply(&packet, RCODE::NoError, records.collect(), transport)
        }
        LookupResult::Name(name) => {
            let records = if asks_for_record_type(question, TYPE::PTR) { ptr_record(question, &name) } else { None };
            build_reply(&packet, RCODE::NoError, records.into_iter().collect(), transport)
        }
        LookupResult::NoSuchName => build_reply(&packet, RCODE::NameError, Vec::new(), transport),
        LookupResult::Unreachable => build_reply(&packet, RCODE::ServerFailure, Vec::new(), transport),
        LookupResult::Foreign => QueryOutcome::Forward { may_be_ours: false },
        LookupResult::Unsure => QueryOutcome::Forward { may_be_ours: true },
    }
}

/// Handles a DNS packet that cannot be parsed. If it starts like a query, it is forwarded, because the upstream server
/// may understand its record type. Otherwise it is ignored.
fn handle_unparsable_query(query: &[u8]) -> QueryOutcome {
    let operation = query[2] & 0x78;
    let questions = &query[4..6];
    let begins_with_name = query.get(HEADER_LENGTH).is_some_and(|length| *length <= LABEL_LENGTH_MAX);
    let is_question = operation == 0 && questions == [0, 1] && begins_with_name;
    if is_question { QueryOutcome::Forward { may_be_ours: false } } else { QueryOutcome::Ignore }
}

/// Whether a response is NXDOMAIN.
pub fn is_nxdomain(reply: &[u8]) -> bool {
    reply.get(3).is_some_and(|flags| flags & REPLY_CODE_MASK == NO_SUCH_NAME)
}

/// Builds a SERVFAIL response, or returns no bytes if the input is not a query.
pub fn build_servfail_response(query: &[u8]) -> Vec<u8> {
    let Some(header) = query.get(..HEADER_LENGTH) else { return Vec::new() };
    // The question may be unparseable, so fall back to a header-only response.
    let mut failure = header.to_vec();
    failure[2] = (failure[2] & 0x79) | 0x80;
    failure[3] = 0x80 | 2;
    failure[4..].fill(0);
    match Packet::parse(query) {
        Ok(packet) => match build_reply(&packet, RCODE::ServerFailure, Vec::new(), DnsTransport::Udp) {
            QueryOutcome::Reply(bytes) => bytes,
            _ => failure,
        },
        Err(_) => failure,
    }
}

fn asks_for_record_type(question: &Question<'_>, kind: TYPE) -> bool {
    question.qtype == QTYPE::TYPE(kind) || question.qtype == QTYPE::ANY
}

fn address_record<'a>(question: &Question<'a>, address: IpAddr) -> Option<ResourceRecord<'a>> {
    let data = match address {
        IpAddr::V4(v4) if asks_for_record_type(question, TYPE::A) => RData::A(A { address: v4.into() }),
        IpAddr::V6(v6) if asks_for_record_type(question, TYPE::AAAA) => RData::AAAA(AAAA { address: v6.into() }),
        _ => return None,
    };
    Some(ResourceRecord::new(question.qname.clone(), CLASS::IN, TTL_SECONDS, data))
}

fn ptr_record<'a>(question: &Question<'a>, name: &str) -> Option<ResourceRecord<'a>> {
    let name = Name::new(name).ok()?.into_owned();
    Some(ResourceRecord::new(question.qname.clone(), CLASS::IN, TTL_SECONDS, RData::PTR(PTR(name))))
}

fn build_reply(
    query: &Packet<'_>,
    code: RCODE,
    mut records: Vec<ResourceRecord<'_>>,
    transport: DnsTransport,
) -> QueryOutcome {
    let limit = match (transport, query.opt()) {
        (DnsTransport::Tcp, _) => usize::from(u16::MAX),
        (DnsTransport::Udp, None) => UDP_LENGTH_DEFAULT,
        (DnsTransport::Udp, Some(extension)) => {
            usize::from(extension.udp_packet_size).clamp(UDP_LENGTH_DEFAULT, UDP_LENGTH_MAX)
        }
    };
    // One record more than can fit is enough to trigger truncation.
    records.truncate(limit / RECORD_LENGTH_MIN + 1);
    let full = encode_response(query, code, &records, false);
    let reply = full.and_then(|bytes| {
        if bytes.len() <= limit { Some(bytes) } else { build_truncated_response(query, code, &records, limit) }
    });
    reply.map_or(QueryOutcome::Ignore, QueryOutcome::Reply)
}

/// Builds a truncated response with as many records as fit, since not every client retries over TCP.
fn build_truncated_response(
    query: &Packet<'_>,
    code: RCODE,
    records: &[ResourceRecord<'_>],
    limit: usize,
) -> Option<Vec<u8>> {
    let with = |count: usize| encode_response(query, code, &records[..count], true);
    let counts: Vec<usize> = (1..=records.len()).collect();
    with(counts.partition_point(|count| with(*count).is_some_and(|bytes| bytes.len() <= limit)))
}

fn encode_response(
    query: &Packet<'_>,
    code: RCODE,
    records: &[ResourceRecord<'_>],
    truncated: bool,
) -> Option<Vec<u8>> {
    let mut packet = Packet::new_reply(query.id());
    packet.set_flags(PacketFlag::RECURSION_AVAILABLE);
    if query.has_flags(PacketFlag::RECURSION_DESIRED) {
        packet.set_flags(PacketFlag::RECURSION_DESIRED);
    }
    if truncated {
        packet.set_flags(PacketFlag::TRUNCATION);
    }
    *packet.opcode_mut() = query.opcode();
    *packet.rcode_mut() = code;
    packet.questions = query.questions.clone();
    packet.answers = records.to_vec();
    if query.opt().is_some() {
        let size = u16::try_from(UDP_LENGTH_MAX).unwrap_or(u16::MAX);
        *packet.opt_mut() = Some(OPT { opt_codes: Vec::new(), udp_packet_size: size, version: 0, flags: 0 });
    }
    packet.build_bytes_vec_compressed().ok()
}

/// Returns the name that a query asks for, or `None` if the query is malformed.
pub(super) fn query_name(query: &[u8]) -> Option<String> {
    let packet = Packet::parse(query).ok()?;
    packet.questions.first().map(|question| question.qname.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use skep_model::id::{ContainerId, EndpointId, NetworkId};
    use skep_model::network_state::{DesiredEndpoint, DesiredNetwork, NetworkKind};

    fn world(count: u8) -> DesiredState {
        let mut desired = DesiredState::default();
        desired.local.networks = vec![DesiredNetwork {
            id: NetworkId("a".into()),
            name: "net".into(),
            kind: NetworkKind::Bridge { bridge: "br".into(), inter_container: true, masquerade: true },
            subnets: Vec::new(),
            internal: false,
            mtu: 0,
            dns: true,
            encrypted: false,
            exits: Vec::new(),
        }];
        desired.local.endpoints = (1..=count)
            .map(|last| DesiredEndpoint {
                id: EndpointId(last.to_string()),
                network: NetworkId("a".into()),
                container: ContainerId(last.to_string()),
                netns: "/one".into(),
                netns_start_ticks: 0,
                interface: "eth0".into(),
                addresses: vec![format!("10.0.0.{last}/24").parse().unwrap()],
                mac: [2; 6],
                default_route: false,
                dns_names: vec!["one".into()],
                ports: Vec::new(),
                service: None,
                sysctls: std::collections::BTreeMap::new(),
            })
            .collect();
        desired
    }

    fn query(name: &str, kind: TYPE) -> Vec<u8> {
        let mut packet = Packet::new_query(7);
        packet.questions.push(Question::new(Name::new(name).unwrap(), kind.into(), CLASS::IN.into(), false));
        packet.build_bytes_vec().unwrap()
    }

    fn ask(desired: &DesiredState, query: &[u8], transport: DnsTransport) -> QueryOutcome {
        handle_query(desired, Path::new("/one"), query, transport)
    }

    fn check(count: u8, name: &str, kind: TYPE, expect: (RCODE, usize, bool)) {
        let QueryOutcome::Reply(bytes) = ask(&world(count), &query(name, kind), DnsTransport::Udp) else {
            panic!("no reply")
        };
        let packet = Packet::parse(&bytes).unwrap();
        assert_eq!(packet.id(), 7);
        assert_eq!((packet.rcode(), packet.answers.len(), packet.has_flags(PacketFlag::TRUNCATION)), expect);
    }

    #[test]
    fn known_names_are_answered_in_every_type() {
        check(1, "one", TYPE::A, (RCODE::NoError, 1, false));
        check(3, "ONE.Net", TYPE::A, (RCODE::NoError, 3, false));
        check(1, "one", TYPE::AAAA, (RCODE::NoError, 0, false));
        check(1, "one", TYPE::MX, (RCODE::NoError, 0, false));
        check(1, "1.0.0.10.in-addr.arpa", TYPE::PTR, (RCODE::NoError, 1, false));
        let foreign = ask(&world(1), &query("example.com", TYPE::A), DnsTransport::Udp);
        assert_eq!(foreign, QueryOutcome::Forward { may_be_ours: false });
    }

    #[test]
    fn no_class_or_type_of_query_leaves_an_internal_network() {
        let mut internal = world(1);
        internal.local.networks[0].internal = true;
        for type_and_class in [[0, 1, 0, 1], [0, 16, 0, 3], [0xff, 0x10, 0, 1], [0, 1, 0xff, 0x10]] {
            let mut query = query("rows.example.com", TYPE::A);
            query.splice(query.len() - 4.., type_and_class);
            assert_eq!(ask(&world(1), &query, DnsTransport::Udp), QueryOutcome::Forward { may_be_ours: false });
            let refusal = QueryOutcome::Reply(build_servfail_response(&query));
            assert_eq!(ask(&internal, &query, DnsTransport::Udp), refusal, "{type_and_class:?}");
        }
    }

    #[test]
    fn a_long_answer_has_what_fits_by_udp_and_all_by_tcp() {
        check(30, "one", TYPE::A, (RCODE::NoError, 30, false));
        check(31, "one", TYPE::A, (RCODE::NoError, 30, true));
        check(100, "one", TYPE::A, (RCODE::NoError, 30, true));
        let QueryOutcome::Reply(bytes) = ask(&world(100), &query("one", TYPE::A), DnsTransport::Tcp) else {
            panic!("no reply")
        };
        assert_eq!(Packet::parse(&bytes).unwrap().answers.len(), 100);
    }

    #[test]
    fn only_the_answer_that_a_name_does_not_exist_is_a_denial() {
        let query = query("x", TYPE::A);
        let query = Packet::parse(&query).unwrap();
        for (code, expect) in [(RCODE::NameError, true), (RCODE::NoError, false), (RCODE::ServerFailure, false)] {
            let QueryOutcome::Reply(bytes) = build_reply(&query, code, Vec::new(), DnsTransport::Udp) else {
                panic!("no reply")
            };
            assert_eq!(is_nxdomain(&bytes), expect);
        }
    }

    #[test]
    fn a_failure_repeats_the_question() {
        let bytes = build_servfail_response(&query("example.com", TYPE::A));
        let packet = Packet::parse(&bytes).unwrap();
        assert_eq!((packet.id(), packet.rcode(), packet.questions.len()), (7, RCODE::ServerFailure, 1));
        assert!(build_servfail_response(b"short").is_empty());
    }

    proptest! {
        #[test]
        fn no_bytes_make_it_panic(bytes in proptest::collection::vec(any::<u8>(), 0..600)) {
            let world = world(3);
            ask(&world, &bytes, DnsTransport::Udp);
            build_servfail_response(&bytes);
        }

        #[test]
        fn no_damaged_query_makes_it_panic(position in 0_usize..60, value: u8, cut in 0_usize..60) {
            let mut bytes = query("some-name.with.labels.net", TYPE::A);
            let position = position % bytes.len();
            bytes[position] = value;
            bytes.truncate(bytes.len() - cut.min(bytes.len()));
            ask(&world(3), &bytes, DnsTransport::Tcp);
            build_servfail_response(&bytes);
        }
    }

    #[test]
    fn only_a_valid_query_has_a_name() {
        assert_eq!(query_name(&query("example.org", TYPE::A)).as_deref(), Some("example.org"));
        assert_eq!(query_name(&[0; HEADER_LENGTH]), None);
    }
}
