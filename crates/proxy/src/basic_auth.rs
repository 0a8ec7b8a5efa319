//! Basic authentication (RFC 7617) against an htpasswd file.

use crate::error_response::{ProxyError, TOO_MANY_LOGINS, UNAUTHORIZED};
use crate::worker_threads;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderMap, HeaderValue, header};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};
use skep_model::route_settings::{PasswordScheme, parse_htpasswd};
use std::collections::{HashMap, HashSet};
use std::sync::{LazyLock, PoisonError, RwLock};
use std::time::Duration;
use subtle::ConstantTimeEq;
use tokio::sync::Semaphore;

/// The longest user and password. The time of an apr1 hash grows with the password.
const CREDENTIALS_BYTES_MAX: usize = 1024;
/// How many accepted credentials a route remembers.
const ACCEPTED_MAX: usize = 4096;
/// How long a login waits for its turn to be checked.
const CHECK_WAIT_MAX: Duration = Duration::from_secs(10);

/// Limits hashing to half of the CPUs, so that guessing passwords slows down no other request.
static HASHING: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(worker_threads::COUNT.div_ceil(2)));

pub(crate) struct BasicAuth {
    hashes: HashMap<Vec<u8>, (PasswordScheme, String)>,
    /// The SHA-256 digests of accepted credentials. A browser sends them with every request, and bcrypt is slow.
    accepted: RwLock<HashSet<Vec<u8>>>,
    /// Lets one login of this route wait for `HASHING`, so that guesses at one route do not delay logins at others.
    turn: Semaphore,
}

impl BasicAuth {
    /// A malformed file admits nobody.
    pub(crate) fn new(htpasswd: &[u8], service: &str) -> Self {
        let entries = parse_htpasswd(htpasswd).unwrap_or_else(|reason| {
            tracing::warn!(service, reason, "nobody can log in, because the htpasswd file is missing or malformed");
            Vec::new()
        });
        // As in Apache, a user's first line counts.
        let hashes = entries.iter().rev().map(|entry| (entry.user.into(), (entry.scheme, entry.hash.to_owned())));
        Self { hashes: hashes.collect(), accepted: RwLock::default(), turn: Semaphore::new(1) }
    }

    /// Returns the name of the user whose password the request carries.
    pub(crate) async fn authenticate(&self, headers: &HeaderMap) -> Result<HeaderValue, ProxyError> {
        let credentials = decode_credentials(headers).ok_or(UNAUTHORIZED)?;
        let colon = credentials.iter().position(|byte| *byte == b':').ok_or(UNAUTHORIZED)?;
        let user = HeaderValue::from_bytes(&credentials[..colon]).map_err(|_| UNAUTHORIZED)?;
        let key = digest(&SHA256, &credentials);
        let is_accepted = || self.accepted.read().unwrap_or_else(PoisonError::into_inner).contains(key.as_ref());
        if is_accepted() {
            return Ok(user);
        }
        let turns = async { Some((self.turn.acquire().await.ok()?, HASHING.acquire().await.ok()?)) };
        let waited = tokio::time::timeout(CHECK_WAIT_MAX, turns).await;
        let (_turn, cpu) = waited.ok().flatten().ok_or(TOO_MANY_LOGINS)?;
        // A page's requests arrive together, and the first has been checked meanwhile.
        if is_accepted() {
            return Ok(user);
        }
        let own = self.hashes.get(user.as_bytes());
        // An unknown user costs the time of a hash too, so that the time does not reveal who exists.
        let (scheme, hash) = own.or_else(|| self.hashes.values().next()).cloned().ok_or(UNAUTHORIZED)?;
        let check = tokio::task::spawn_blocking(move || {
            // The hashing goes on if the client disconnects, and so must the limit.
            let _cpu = cpu;
            is_password_correct(&credentials[colon + 1..], scheme, &hash)
        });
        if !check.await.is_ok_and(|is_correct| is_correct && own.is_some()) {
            return Err(UNAUTHORIZED);
        }
        let mut accepted = self.accepted.write().unwrap_or_else(PoisonError::into_inner);
        if accepted.len() >= ACCEPTED_MAX {
            accepted.clear();
        }
        accepted.insert(key.as_ref().to_vec());
        Ok(user)
    }
}

/// Returns `USER:PASSWORD`.
fn decode_credentials(headers: &HeaderMap) -> Option<Vec<u8>> {
    let (scheme, encoded) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    let credentials = STANDARD.decode(encoded.trim()).ok()?;
    (scheme.eq_ignore_ascii_case("basic") && credentials.len() <= CREDENTIALS_BYTES_MAX).then_some(credentials)
}

fn is_password_correct(password: &[u8], scheme: PasswordScheme, hash: &str) -> bool {
    match scheme {
        PasswordScheme::Bcrypt => bcrypt::verify(password, hash).is_ok_and(|is_correct| is_correct),
        PasswordScheme::Apr1 => crypt3_rs::crypt::apr1::verify(password, hash),
        PasswordScheme::Sha1 => {
            let own = format!("{{SHA}}{}", STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, password)));
            own.as_bytes().ct_eq(hash.as_bytes()).into()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Written by Apache's `htpasswd` with `-B`, `-m` and `-s`, all for the password `pä:ss`.
    const FILE: &str = "bcrypt:$2y$05$eXPhtCrqIWuM2pRs4QgrYOTQsntyv7jmVnDPPkTjvrvJ4MunUzan6\n\
        apr1:$apr1$O1t1zGqg$ODzOgwLfJXn0E33J8ebWj/\n\
        sha1:{SHA}bGkQtTTkOUsshX+8+f+zizTHrUw=";

    async fn log_in(auth: &BasicAuth, credentials: &str) -> Result<HeaderValue, ProxyError> {
        let value = format!("basic {}", STANDARD.encode(credentials)).parse().unwrap();
        auth.authenticate(&HeaderMap::from_iter([(header::AUTHORIZATION, value)])).await
    }

    #[tokio::test]
    async fn only_a_known_user_with_the_right_password_passes() {
        let auth = BasicAuth::new(FILE.as_bytes(), "web");
        // The second round finds the accepted credentials in the cache.
        for user in ["bcrypt", "apr1", "sha1"].repeat(2) {
            assert_eq!(log_in(&auth, &format!("{user}:pä:ss")).await.unwrap(), user);
            for wrong in [format!("{user}:pä"), format!("{user}:"), user.to_owned(), format!("{user}x:pä:ss")] {
                assert_eq!(log_in(&auth, &wrong).await, Err(UNAUTHORIZED), "{wrong}");
            }
        }
        assert_eq!(log_in(&BasicAuth::new(b"", "web"), "apr1:pä:ss").await, Err(UNAUTHORIZED));
    }
}
