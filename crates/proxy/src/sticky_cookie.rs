//! The cookie that keeps a client with one task. Its value is a hash of the task's id, so every node can read it.

use http::{HeaderMap, HeaderValue, header};
use siphasher::sip::SipHasher13;
use skep_model::id::TaskId;

pub(crate) fn task_key(task: &TaskId) -> u64 {
    SipHasher13::new().hash(task.as_str().as_bytes())
}

/// Lists the task keys in the cookies called `name`. There are several if routes of one host use the same name.
pub(crate) fn keys_in_request<'a>(headers: &'a HeaderMap, name: &'a str) -> impl Iterator<Item = u64> {
    cookie_values(headers, name).filter_map(|value| u64::from_str_radix(std::str::from_utf8(value).ok()?, 16).ok())
}

pub(crate) fn cookie_values<'a>(headers: &'a HeaderMap, name: &'a str) -> impl Iterator<Item = &'a [u8]> {
    let cookies = headers.get_all(header::COOKIE).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    cookies.filter_map(move |cookie| cookie.trim_ascii().strip_prefix(name.as_bytes())?.strip_prefix(b"="))
}

/// Adds the cookie to a response. `route_path` is the route's prefix.
pub(crate) fn set_in_response(headers: &mut HeaderMap, name: &str, key: u64, route_path: &str, is_https: bool) {
    let path = if route_path.is_empty() || route_path.contains(';') { "/" } else { route_path };
    let secure = if is_https { "; Secure" } else { "" };
    // The managers accept only names and paths that fit into a header.
    if let Ok(cookie) =
        HeaderValue::from_str(&format!("{name}={key:016x}; Path={path}; HttpOnly; SameSite=Lax{secure}"))
    {
        headers.append(header::SET_COOKIE, cookie);
    }
}
