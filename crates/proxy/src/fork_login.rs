//! The password of a fork's routes. Its app was written without that password, so the app never sees it, and a cookie
//! frees the `Authorization` header for the app's own tokens.

use crate::basic_auth::BasicAuth;
use crate::sticky_cookie::cookie_values;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::{HeaderMap, HeaderValue, header};
use ring::digest::{SHA256, digest};
use subtle::ConstantTimeEq;

const COOKIE_NAME: &str = "skep-fork";

pub(crate) struct ForkLogin {
    token: String,
}

impl ForkLogin {
    /// Every node derives the same token from the file, whose password and salt are random. An empty file has none.
    pub(crate) fn new(htpasswd: &[u8]) -> Option<Self> {
        (!htpasswd.is_empty()).then(|| Self { token: URL_SAFE_NO_PAD.encode(digest(&SHA256, htpasswd)) })
    }

    pub(crate) fn has_cookie(&self, headers: &HeaderMap) -> bool {
        cookie_values(headers, COOKIE_NAME).any(|value| value.ct_eq(self.token.as_bytes()).into())
    }

    /// Returns the value of `Set-Cookie` for a client that has sent the password.
    pub(crate) fn cookie(&self, is_https: bool) -> Option<HeaderValue> {
        let secure = if is_https { "; Secure" } else { "" };
        HeaderValue::try_from(format!("{COOKIE_NAME}={}; Path=/; HttpOnly; SameSite=Lax{secure}", self.token)).ok()
    }
}

/// Removes the fork's credentials, which a browser keeps sending beside the cookie.
pub(crate) fn remove_credentials(users: &BasicAuth, headers: &mut HeaderMap) {
    if users.knows_user_of(headers) {
        headers.remove(header::AUTHORIZATION);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cookie_opens_only_its_own_fork_and_none_without_a_password() {
        let login = ForkLogin::new(b"preview:one").unwrap();
        let cookie = login.cookie(true).unwrap();
        let pair = cookie.to_str().unwrap().split(';').next().unwrap();
        let headers = HeaderMap::from_iter([(header::COOKIE, format!("a=1; {pair}").parse().unwrap())]);
        assert!(login.has_cookie(&headers) && !login.has_cookie(&HeaderMap::new()));
        assert!(!ForkLogin::new(b"preview:two").unwrap().has_cookie(&headers));
        assert!(ForkLogin::new(b"").is_none());
    }
}
