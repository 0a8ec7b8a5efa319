//! Basic authentication (RFC 7617) against an htpasswd file.

use crate::client_address::ClientAddress;
use crate::client_turns::ClientTurns;
use crate::error_response::{ProxyError, TOO_MANY_LOGINS, UNAUTHORIZED};
use crate::notices::{Notices, REPORTED_AGE_MAX};
use crate::worker_threads;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderMap, HeaderValue, header};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};
use skep_model::route_settings::{PasswordScheme, parse_htpasswd};
use skep_os::lock_ignoring_poison as lock;
use std::collections::{HashMap, HashSet};
use std::sync::{LazyLock, Mutex, PoisonError, RwLock};
use std::time::Duration;
use subtle::ConstantTimeEq;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

/// The longest user and password. The time of an apr1 hash grows with the password.
const CREDENTIALS_BYTES_MAX: usize = 1024;
/// How many accepted credentials a route remembers.
const ACCEPTED_MAX: usize = 4096;
/// How long a login waits for its turn to be checked.
const CHECK_WAIT_MAX: Duration = Duration::from_secs(10);
/// From this many wrong passwords on, a client's logins wait behind those of others.
const SUSPECT_FAILURES_MIN: u64 = 2;
/// From this many on, the client is reported.
const REPORTED_FAILURES_MIN: u64 = 10;
/// For how many clients a route counts wrong passwords.
const COUNTED_CLIENTS_MAX: usize = 1024;

/// Limits hashing to half of the CPUs, so that guessing passwords slows down no other request.
static HASHING: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(worker_threads::COUNT.div_ceil(2)));
/// All suspects together get one place in the queues, however many addresses and routes they use.
static SUSPECTS: Semaphore = Semaphore::const_new(1);

pub(crate) struct BasicAuth {
    hashes: HashMap<Vec<u8>, (PasswordScheme, String)>,
    /// The SHA-256 digests of accepted credentials. A browser sends them with every request, and bcrypt is slow.
    accepted: RwLock<HashSet<Vec<u8>>>,
    /// Lets one login of this route wait for `HASHING`, so that guesses at one route do not delay logins at others.
    turn: Semaphore,
    /// Lets one login of each client wait for `turn`.
    client_turns: ClientTurns,
    /// Each client's number of wrong passwords, and the time of the last.
    failures: Mutex<HashMap<ClientAddress, (u64, Instant)>>,
    service: String,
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
        Self {
            hashes: hashes.collect(),
            accepted: RwLock::default(),
            turn: Semaphore::new(1),
            client_turns: ClientTurns::new(1),
            failures: Mutex::default(),
            service: service.to_owned(),
        }
    }

    /// Returns the name of the user whose password the request carries.
    pub(crate) async fn authenticate(
        &self,
        headers: &HeaderMap,
        client: ClientAddress,
        notices: &Notices,
    ) -> Result<HeaderValue, ProxyError> {
        let credentials = decode_credentials(headers).ok_or(UNAUTHORIZED)?;
        let colon = credentials.iter().position(|byte| *byte == b':').ok_or(UNAUTHORIZED)?;
        let user = HeaderValue::from_bytes(&credentials[..colon]).map_err(|_| UNAUTHORIZED)?;
        let key = digest(&SHA256, &credentials);
        let is_accepted = || self.accepted.read().unwrap_or_else(PoisonError::into_inner).contains(key.as_ref());
        if is_accepted() {
            return Ok(user);
        }
        let deadline = Instant::now() + CHECK_WAIT_MAX;
        let refuse = |_| {
            let cause = format!("too many passwords were waiting to be checked, the last from {client}");
            notices.record(Some(&self.service), "refused logins with 429", cause, 1);
            TOO_MANY_LOGINS
        };
        let _client_turn = timeout_at(deadline, self.client_turns.wait(client)).await.map_err(refuse)?;
        // A page's requests arrive together, and the first has been checked meanwhile.
        if is_accepted() {
            return Ok(user);
        }
        // The semaphores are never closed.
        let turns = async {
            let is_suspect = self.recent_failures(client) >= SUSPECT_FAILURES_MIN;
            let among_suspects = if is_suspect { SUSPECTS.acquire().await.ok() } else { None };
            (among_suspects, self.turn.acquire().await, HASHING.acquire().await)
        };
        let (_among_suspects, _turn, cpu) = timeout_at(deadline, turns).await.map_err(refuse)?;
        let own = self.hashes.get(user.as_bytes());
        // An unknown user costs the time of a hash too, so that the time does not reveal who exists.
        let (scheme, hash) = own.or_else(|| self.hashes.values().next()).cloned().ok_or(UNAUTHORIZED)?;
        let check = tokio::task::spawn_blocking(move || {
            // The hashing goes on if the client disconnects, and so must the limit.
            let _cpu = cpu;
            is_password_correct(&credentials[colon + 1..], scheme, &hash)
        });
        if !check.await.is_ok_and(|is_correct| is_correct && own.is_some()) {
            self.record_failure(client, notices);
            return Err(UNAUTHORIZED);
        }
        let mut accepted = self.accepted.write().unwrap_or_else(PoisonError::into_inner);
        if accepted.len() >= ACCEPTED_MAX {
            accepted.clear();
        }
        accepted.insert(key.as_ref().to_vec());
        Ok(user)
    }

    /// Whether the request names one of the users, with any password.
    pub(crate) fn knows_user_of(&self, headers: &HeaderMap) -> bool {
        let credentials = decode_credentials(headers).unwrap_or_default();
        credentials.split(|byte| *byte == b':').next().is_some_and(|user| self.hashes.contains_key(user))
    }

    fn recent_failures(&self, client: ClientAddress) -> u64 {
        let counted = lock(&self.failures).get(&client).copied();
        counted.filter(|(_, last)| last.elapsed() < REPORTED_AGE_MAX).map_or(0, |(count, _)| count)
    }

    /// The user's name is left out of the report, because people type their password there.
    fn record_failure(&self, client: ClientAddress, notices: &Notices) {
        let count = self.recent_failures(client) + 1;
        if count >= REPORTED_FAILURES_MIN {
            let cause = format!("{client} has sent {count} wrong passwords; https-allow limits who may try");
            notices.record(Some(&self.service), "saw passwords being guessed", cause, 1);
        }
        let mut failures = lock(&self.failures);
        failures.insert(client, (count, Instant::now()));
        if failures.len() > COUNTED_CLIENTS_MAX
            && let Some((&oldest, _)) = failures.iter().min_by_key(|(_, (_, last))| *last)
        {
            failures.remove(&oldest);
        }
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
    use crate::client_address::test_client;
    use std::sync::Arc;

    /// Written by Apache's `htpasswd` with `-B`, `-m` and `-s`, all for the password `pä:ss`.
    const FILE: &str = "bcrypt:$2y$05$eXPhtCrqIWuM2pRs4QgrYOTQsntyv7jmVnDPPkTjvrvJ4MunUzan6\n\
        apr1:$apr1$O1t1zGqg$ODzOgwLfJXn0E33J8ebWj/\n\
        sha1:{SHA}bGkQtTTkOUsshX+8+f+zizTHrUw=";

    async fn log_in(auth: &BasicAuth, credentials: &str) -> Result<HeaderValue, ProxyError> {
        log_in_from(auth, credentials, 1, &Notices::default()).await
    }

    async fn log_in_from(
        auth: &BasicAuth,
        credentials: &str,
        client: u8,
        notices: &Notices,
    ) -> Result<HeaderValue, ProxyError> {
        let value = format!("basic {}", STANDARD.encode(credentials)).parse().unwrap();
        auth.authenticate(&HeaderMap::from_iter([(header::AUTHORIZATION, value)]), test_client(client), notices).await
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

    #[tokio::test]
    async fn a_login_overtakes_the_guesses_of_another_client_which_are_reported() {
        let auth = Arc::new(BasicAuth::new(FILE.as_bytes(), "web"));
        let notices = Arc::new(Notices::default());
        let mut guesses = tokio::task::JoinSet::new();
        for _ in 0..20 {
            let auth = auth.clone();
            let notices = notices.clone();
            guesses.spawn(async move { log_in_from(&auth, "bcrypt:guess", 2, &notices).await });
        }
        guesses.join_next().await;
        log_in(&auth, "bcrypt:pä:ss").await.unwrap();
        assert!(auth.recent_failures(test_client(2)) < 10);
        guesses.join_all().await;
        assert!(notices.recent()[0].cause.starts_with("192.0.2.2 has sent 20 wrong passwords"));
    }
}
