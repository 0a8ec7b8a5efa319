//! Fuzzing entry point for the head of a client request.

use crate::fronts::{RemotePeer, find_origin, parse_proxy_header};
use crate::headers::{Hop, request_authority, rewrite_request_head};
use http::{HeaderName, HeaderValue, Request, Version};
use std::net::Ipv4Addr;

/// Fuzzes the rewriting of request headers. `text` holds the request target on its first line, followed by `name:value`
/// header lines.
///
/// # Panics
/// Panics if the rewritten request still has a forwarding header that the client set, or declares two conflicting body
/// lengths.
pub fn fuzz_request_head(is_http2: bool, text: &str) {
    let _malformed = parse_proxy_header(text.as_bytes());
    let mut lines = text.lines();
    let request = Request::get(lines.next().unwrap_or("/"));
    let Ok(request) = request.version(if is_http2 { Version::HTTP_2 } else { Version::HTTP_11 }).body(()) else {
        return;
    };
    let (mut head, ()) = request.into_parts();
    for (name, value) in lines.filter_map(|line| line.split_once(':')) {
        if let (Ok(name), Ok(value)) = (name.parse::<HeaderName>(), HeaderValue::from_str(value)) {
            head.headers.append(name, value);
        }
    }
    let caller = RemotePeer { address: Ipv4Addr::new(192, 0, 2, 7).into(), is_tls: true, is_peer: false };
    let fronts = [ipnet::IpNet::from(std::net::IpAddr::from(Ipv4Addr::new(10, 0, 0, 1)))];
    let origin = find_origin(caller, &head.headers, &fronts).expect("only a peer's request can lack its origin");
    let hop = Hop { origin, is_from_peer: false, wants_http2: false };
    let Some(facts) = request_authority(&head).and_then(|authority| rewrite_request_head(&mut head, authority, hop))
    else {
        return;
    };
    assert_eq!((facts.origin.client, facts.hops), (caller.address, 0));
    for (name, value) in &head.headers {
        match name.as_str().replace('_', "-").as_str() {
            "x-forwarded-for" | "x-real-ip" => assert_eq!(value, "192.0.2.7"),
            "x-forwarded-proto" => assert_eq!(value, "https"),
            "forwarded" | "skep-hops" => panic!("{name} has passed"),
            _ if name == "upgrade" => assert!(!value.as_bytes().to_ascii_lowercase().starts_with(b"h2c")),
            _ => assert_ne!(name, "transfer-encoding"),
        }
    }
    assert!(head.headers.contains_key("x-forwarded-for"));
}

#[cfg(test)]
mod tests {
    const HEAD: &str = "(https://a)?/[a-z?]{0,3}\nhost:a\n(\
        (x[-_]forwarded[-_](for|proto)|X[-_]Real[-_]IP|forwarded|skep[-_]hops|connection|upgrade|transfer-encoding|content-type):\
        (websocket|h2c|chunked|application/grpc|x-forwarded-for, upgrade|10\\.0\\.0\\.1|1|[ -~]{0,4})\n){0,8}";

    proptest::proptest! {
        #[test]
        fn no_head_lets_a_client_speak_for_the_proxy(is_http2: bool, text in HEAD) {
            super::fuzz_request_head(is_http2, &text);
        }
    }
}
