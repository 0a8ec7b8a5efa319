//! Login sessions and rate limiting of failed logins. The current time is passed in as an argument.
//!
//! A session is a token in a header. A cookie would allow cross-site request forgery, and be shared by all ports of the
//! host.

use crate::daemon_client::DaemonClient;
use crate::users::{User, UserRole};
use sha2::{Digest, Sha256};
use skep_api_types::access::Identity;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

const SESSION_LIFETIME: Duration = Duration::from_secs(12 * 3600);
/// Maximum number of sessions. At the limit, a new session ends the oldest one.
const SESSIONS_MAX: usize = 1024;
/// Maximum number of failed logins from one address within `FAILURE_WINDOW`.
const FAILURES_MAX: u32 = 10;
const FAILURE_WINDOW: Duration = Duration::from_secs(300);

pub(crate) fn random_token() -> String {
    hex::encode(rand::random::<[u8; 24]>())
}

/// Returns the SHA-256 digest of a token. Tokens are compared by digest to prevent timing attacks.
pub(crate) fn hash_token(token: &str) -> [u8; 32] {
    Sha256::digest(token).into()
}

/// Who has logged in.
#[derive(Clone)]
pub(crate) enum Login {
    /// The user who has opened the one-time link.
    Link,
    /// A user from this host's file.
    User(User),
    /// An identity of the swarm, whose limits the daemon applies.
    Identity(Box<Identity>),
}

impl Login {
    pub(crate) fn name(&self) -> Option<&str> {
        match self {
            Self::Link => None,
            Self::User(user) => Some(&user.name),
            Self::Identity(identity) => Some(&identity.name),
        }
    }

    pub(crate) fn role(&self) -> UserRole {
        match self {
            Self::Link => UserRole::Change,
            Self::User(user) => user.role,
            Self::Identity(identity) if ["deploy", "admin"].contains(&identity.role.as_str()) => UserRole::Change,
            Self::Identity(_) => UserRole::Look,
        }
    }

    /// Whether the login sees only some stacks, and nothing of this host.
    pub(crate) fn is_limited_to_stacks(&self) -> bool {
        matches!(self, Self::Identity(identity) if !identity.stacks.is_empty())
    }
}

#[derive(Clone)]
pub(crate) struct Session {
    pub(crate) login: Login,
    pub(crate) daemon: Arc<DaemonClient>,
    /// Cancelled when the session ends, which closes its streams.
    pub(crate) ended: CancellationToken,
    began: Instant,
}

#[derive(Default)]
pub(crate) struct SessionStore {
    open: BTreeMap<[u8; 32], Session>,
    /// For each client address, the number of login attempts and the time of the first.
    failures: BTreeMap<IpAddr, (u32, Instant)>,
}

/// Returns the rate-limiting key for an address. An IPv6 client controls a whole /64, so the prefix is the key.
fn rate_limit_key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        four @ IpAddr::V4(_) => four,
    }
}

impl SessionStore {
    /// Returns whether the rate limit allows a login attempt from this address. The attempt is counted as failed in
    /// advance, and [`SessionStore::start_session`] undoes that if the login succeeds.
    pub(crate) fn allow_login_attempt(&mut self, from: IpAddr, now: Instant) -> bool {
        let (tries, _) = self.failures.entry(rate_limit_key(from)).or_insert((0, now));
        *tries = tries.saturating_add(1);
        *tries <= FAILURES_MAX
    }

    /// Starts a session and returns its token.
    pub(crate) fn start_session(&mut self, login: Login, daemon: DaemonClient, from: IpAddr, now: Instant) -> String {
        // Refund only this attempt, so that a valid login does not earn more guesses at another user's password.
        self.failures.entry(rate_limit_key(from)).and_modify(|(tries, _)| *tries = tries.saturating_sub(1));
        if self.open.len() >= SESSIONS_MAX {
            let oldest = self.open.values().map(|session| session.began).min();
            self.retain(|session| Some(session.began) != oldest);
        }
        let token = random_token();
        self.open.insert(
            hash_token(&token),
            Session { login, daemon: Arc::new(daemon), ended: CancellationToken::new(), began: now },
        );
        token
    }

    pub(crate) fn find(&self, token: &str) -> Option<Session> {
        self.open.get(&hash_token(token)).filter(|session| !session.ended.is_cancelled()).cloned()
    }

    /// Ends sessions that have expired, or whose user has been removed from `users` or changed. Sessions started with
    /// the one-time login link are kept until the console exits.
    pub(crate) fn end_invalid_sessions(&mut self, users: &[User], now: Instant) {
        self.failures.retain(|_, (_, first)| now < *first + FAILURE_WINDOW);
        self.retain(|session| match &session.login {
            Login::Link => true,
            Login::User(user) if !users.contains(user) => false,
            Login::User(_) | Login::Identity(_) => now < session.began + SESSION_LIFETIME,
        });
    }

    pub(crate) fn has_identities(&self) -> bool {
        self.open.values().any(|session| matches!(session.login, Login::Identity(_)))
    }

    /// Ends the sessions of the identities that are not among the `valid` ones of the time `listed_at`.
    pub(crate) fn end_revoked_sessions(&mut self, valid: &[Identity], listed_at: Instant) {
        self.retain(|session| match &session.login {
            Login::Identity(own) if session.began < listed_at => {
                valid.iter().any(|it| it.actor == own.actor && !it.has_expired)
            }
            _ => true,
        });
    }

    fn retain(&mut self, stays: impl Fn(&Session) -> bool) {
        self.open.values().filter(|session| !stays(session)).for_each(|session| session.ended.cancel());
        self.open.retain(|_, session| !session.ended.is_cancelled());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guessing_stops_after_ten_tries_of_a_network_for_five_minutes() {
        let mut sessions = SessionStore::default();
        let now = Instant::now();
        let address = |last: u16| IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, last]);
        assert_eq!((0..20).filter(|last| sessions.allow_login_attempt(address(*last), now)).count(), 10);
        assert!(sessions.allow_login_attempt([192, 0, 2, 1].into(), now));
        sessions.end_invalid_sessions(&[], now + FAILURE_WINDOW);
        assert!(sessions.allow_login_attempt(address(1), now + FAILURE_WINDOW));
    }

    #[test]
    fn a_session_ends_with_its_user_or_its_time() {
        let users = [User::new("ops", UserRole::Look, "twelve chars").unwrap()];
        let mut sessions = SessionStore::default();
        let now = Instant::now();
        for (left, after, stays) in [
            (&users[..], SESSION_LIFETIME / 2, true),
            (&users[..], SESSION_LIFETIME, false),
            (&[], SESSION_LIFETIME / 2, false),
        ] {
            let daemon = DaemonClient::new(Box::new(|| Box::pin(std::future::pending())));
            let token = sessions.start_session(Login::User(users[0].clone()), daemon, [192, 0, 2, 1].into(), now);
            let ended = sessions.find(&token).unwrap().ended;
            sessions.end_invalid_sessions(left, now + after);
            assert_eq!((sessions.find(&token).is_some(), !ended.is_cancelled()), (stays, stays));
        }
    }
}
