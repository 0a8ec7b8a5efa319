//! Finds out who a request's client is, also behind the CDNs and load balancers that the operator trusts.

use crate::budget::MeteredSocket;
use crate::headers::{FORWARDED_FOR, FORWARDED_PROTO, Origin, REAL_IP};
use http::HeaderMap;
use ipnet::IpNet;
use proxy_header::{ParseConfig, ProxyHeader};
use std::io;
use std::net::{IpAddr, SocketAddr};
use tokio::io::AsyncReadExt;

/// The longest PROXY protocol header, including the optional fields of version 2.
const PROXY_HEADER_BYTES_MAX: usize = 4096;
const PROXY_SIGNATURES: [&[u8]; 2] = [b"PROXY ", b"\r\n\r\n\0\r\nQUIT\n"];

/// The remote end of an incoming connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RemotePeer {
    /// The socket's address, or the one that a front has sent by the PROXY protocol.
    pub(crate) address: IpAddr,
    pub(crate) is_tls: bool,
    /// Whether the client is another node's proxy, as proven by the certificate that the swarm's proxies share.
    pub(crate) is_peer: bool,
}

pub(crate) fn is_in_ranges(address: IpAddr, ranges: &[IpNet]) -> bool {
    ranges.iter().any(|range| range.contains(&address))
}

/// Consumes the PROXY protocol header with which a front may begin a connection, and returns the client's address in
/// it. The protocol requires the header to be sent at once, so a partial one is an error.
pub(crate) async fn read_proxy_header(stream: &mut MeteredSocket) -> io::Result<Option<IpAddr>> {
    // A silent connection gets no buffer.
    stream.peek(&mut [0]).await?;
    let mut buffer = vec![0; PROXY_HEADER_BYTES_MAX];
    let length = stream.peek(&mut buffer).await?;
    let Some((client, header_length)) = parse_proxy_header(&buffer[..length])? else { return Ok(None) };
    stream.read_exact(&mut buffer[..header_length]).await?;
    Ok(client)
}

/// Whether a connection begins with a PROXY protocol header. Consumes nothing.
pub(crate) async fn has_proxy_header(stream: &MeteredSocket) -> io::Result<bool> {
    let mut start = [0; 16];
    let length = stream.peek(&mut start).await?;
    Ok(PROXY_SIGNATURES.iter().any(|signature| start[..length].starts_with(signature)))
}

/// Returns the client's address, which a front's own health check lacks, and the header's length.
pub(crate) fn parse_proxy_header(bytes: &[u8]) -> io::Result<Option<(Option<IpAddr>, usize)>> {
    if !PROXY_SIGNATURES.iter().any(|signature| bytes.starts_with(signature)) {
        return Ok(None);
    }
    let config = ParseConfig { include_tlvs: false, ..ParseConfig::default() };
    let (header, length) = ProxyHeader::parse(bytes, config).map_err(io::Error::other)?;
    Ok(Some((header.proxied_address().map(|addresses| addresses.source.ip().to_canonical()), length)))
}

/// Returns `None` if another node's proxy has left out the client's address.
pub(crate) fn find_origin(caller: RemotePeer, headers: &HeaderMap, fronts: &[IpNet]) -> Option<Origin> {
    let entries = |name| {
        let values = headers.get_all(name).iter();
        values.flat_map(|value| value.as_bytes().split(|byte| *byte == b',')).map(<[u8]>::trim_ascii)
    };
    let claims_https = || entries(FORWARDED_PROTO).next().map(is_secure_scheme);
    if caller.is_peer {
        return Some(Origin { client: parse_address(entries(REAL_IP).next()?)?, is_https: claims_https()? });
    }
    if !is_in_ranges(caller.address, fronts) {
        return Some(Origin { client: caller.address, is_https: caller.is_tls });
    }
    // Each front appends the address that it sees. Whatever stands before the first untrusted one is the client's
    // claim.
    let mut client = caller.address;
    for address in entries(FORWARDED_FOR).rev().map_while(parse_address) {
        client = address;
        if !is_in_ranges(address, fronts) {
            break;
        }
    }
    Some(Origin { client, is_https: claims_https().unwrap_or(caller.is_tls) })
}

/// Whether the caller acts like a front that has ended TLS, without being trusted. Its clients get a redirect loop.
pub(crate) fn is_untrusted_claim_of_https(caller: RemotePeer, headers: &HeaderMap, fronts: &[IpNet]) -> bool {
    headers.get(FORWARDED_PROTO).is_some_and(|scheme| is_secure_scheme(scheme.as_bytes()))
        && !is_in_ranges(caller.address, fronts)
}

fn is_secure_scheme(scheme: &[u8]) -> bool {
    scheme.eq_ignore_ascii_case(b"https") || scheme.eq_ignore_ascii_case(b"wss")
}

/// Some load balancers add the client's port.
fn parse_address(text: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(text).ok()?;
    let with_port = || text.parse::<SocketAddr>().ok().map(|address| address.ip());
    text.parse::<IpAddr>().ok().or_else(with_port).map(|address| address.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin(caller: &str, given: &[(&'static str, &str)]) -> (String, bool) {
        let headers = given.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
        let caller = RemotePeer { address: caller.parse().unwrap(), is_tls: false, is_peer: false };
        let origin = find_origin(caller, &headers, &["10.0.0.0/8".parse().unwrap()]).unwrap();
        (origin.client.to_string(), origin.is_https)
    }

    #[test]
    fn only_a_trusted_front_is_believed_and_only_about_what_it_saw() {
        let claims = [
            ("x-forwarded-for", "10.9.9.9, 192.0.2.1"),
            ("x-forwarded-for", "[2001:db8::1]:4711, 10.0.0.2"),
            ("x-forwarded-proto", "https"),
        ];
        assert_eq!(origin("10.0.0.1", &claims), ("2001:db8::1".into(), true));
        assert_eq!(origin("192.0.2.7", &claims), ("192.0.2.7".into(), false));
        assert_eq!(origin("10.0.0.1", &[("x-forwarded-for", "192.0.2.1, unknown")]), ("10.0.0.1".into(), false));
        assert_eq!(origin("10.0.0.1", &[]), ("10.0.0.1".into(), false));
    }

    #[test]
    fn a_proxy_header_is_told_from_a_request() {
        let header = b"PROXY TCP4 192.0.2.1 10.0.0.1 4711 443\r\n";
        let parsed = parse_proxy_header(&[&header[..], b"GET /"].concat()).unwrap();
        assert_eq!(parsed, Some((Some("192.0.2.1".parse().unwrap()), header.len())));
        assert_eq!(parse_proxy_header(b"PROPFIND / HTTP/1.1\r\n").unwrap(), None);
        assert!(parse_proxy_header(&header[..20]).is_err());
    }

    proptest::proptest! {
        #[test]
        fn no_proxy_header_is_longer_than_its_bytes(version in 0..2_usize, rest: Vec<u8>) {
            let bytes = [PROXY_SIGNATURES[version], &rest].concat();
            if let Ok(Some((_, length))) = parse_proxy_header(&bytes) {
                proptest::prop_assert!(length <= bytes.len());
            }
        }
    }
}
