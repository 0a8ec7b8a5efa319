//! Routes and handles the browser's requests.

use crate::commands::CommandRunner;
use crate::daemon_client::{self, Actor, DaemonClient};
use crate::response::{
    self, HttpError, HttpResponse, HttpResult, body_to_chunk_stream, bytes_to_body, http_error, streaming_body,
};
use crate::sessions::{Login, Session, SessionStore, hash_token};
use crate::terminals::OpenTerminals;
use crate::users::{self, UserRole};
use crate::{access_policy, static_files};
use futures_util::{StreamExt, stream};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use hyper::body::{Body as _, Incoming};
use serde_json::{Value, json};
use skep_api_types::access::{IDENTITIES_PATH, Identity, LOGIN_PATH, ROOT_PREFIX};
use skep_api_types::redaction::redact_secrets;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;
use tokio::sync::Semaphore;

const LOGIN_BYTES_MAX: usize = 8 << 10;
/// Maximum size of a request body: a compose file, a spec, or text pasted into a terminal.
const BODY_BYTES_MAX: usize = 8 << 20;
const TAR_BLOCK: u64 = 512;
/// Allows one password hash at a time, because each takes 19 MiB and a whole CPU.
static HASHING: Semaphore = Semaphore::const_new(1);
const HEADERS: [(&str, &str); 6] = [
    ("content-security-policy", "default-src 'none'; frame-ancestors 'none'; sandbox"),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cache-control", "no-store"),
];

pub(crate) struct ConsoleServer {
    pub(crate) daemon: DaemonClient,
    pub(crate) commands: CommandRunner,
    /// The path of the users file. `None` if the console listens only on loopback and uses a one-time login link
    /// instead of accounts.
    pub(crate) users: Option<PathBuf>,
    /// The SHA-256 digest of the secret key in the one-time login link. `None` once the link has been used.
    pub(crate) key: Mutex<Option<[u8; 32]>>,
    pub(crate) sessions: Mutex<SessionStore>,
    pub(crate) terminals: OpenTerminals,
    /// Writes a log line.
    pub(crate) log_line: fn(&str),
}

impl ConsoleServer {
    pub(crate) fn lock_sessions(&self) -> MutexGuard<'_, SessionStore> {
        self.sessions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn find_session(&self, headers: &HeaderMap) -> Option<Session> {
        self.lock_sessions().find(headers.get(header::AUTHORIZATION)?.to_str().ok()?.strip_prefix("Bearer ")?)
    }

    pub(crate) async fn handle_request(&self, from: IpAddr, request: Request<Incoming>) -> HttpResponse {
        let mut answer = self.route_request(from, request).await.unwrap_or_else(HttpError::into_response);
        for (name, value) in HEADERS {
            answer.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
        }
        answer
    }

    async fn route_request(&self, from: IpAddr, request: Request<Incoming>) -> HttpResult {
        let method = request.method().clone();
        let path = request.uri().path().to_owned();
        let text = |name| request.headers().get(name).and_then(|value: &HeaderValue| value.to_str().ok());
        let host =
            request.uri().authority().map(|host| host.as_str()).or_else(|| text(header::HOST)).unwrap_or_default();
        if access_policy::is_cross_site(request.headers(), host, &path)
            || (self.users.is_none() && !access_policy::is_loopback_host(host))
        {
            return http_error(StatusCode::FORBIDDEN, "requests from other sites are refused");
        }
        if let Some(file) = static_files::static_file_response(&path).filter(|_| method == Method::GET) {
            return Ok(file);
        }
        let session = self.find_session(request.headers());
        let (verb, rest) =
            path.trim_start_matches('/').split_once('/').unwrap_or_else(|| (path.trim_start_matches('/'), ""));
        let session = match (&method, verb, session) {
            (&Method::POST, "session", _) => {
                return self.log_in(from, &read_json_body(request, LOGIN_BYTES_MAX).await?).await;
            }
            (&Method::GET, "session", session) => {
                let login = session.as_ref().map(|session| &session.login);
                let identity = if let Some(Login::Identity(identity)) = login { Some(&identity.role) } else { None };
                return Ok(response::json_response(&json!({
                    "role": login.map(|login| login.role().as_str()),
                    "identityRole": identity,
                    "isLimited": login.is_some_and(Login::is_limited_to_stacks),
                    "user": login.and_then(Login::name),
                    "hasUsers": self.users.is_some(),
                })));
            }
            (_, _, Some(session)) => session,
            (_, _, None) => return http_error(StatusCode::UNAUTHORIZED, "log in first"),
        };
        let looks = verb == "api" && access_policy::is_read_only_request(&method, rest);
        if let Some(name) = session.login.name().filter(|_| !looks && verb != "keys" && rest != "doctor") {
            (self.log_line)(&format!("{name} from {from}: {method} {path}"));
        }
        match (&method, verb) {
            (&Method::DELETE, "session") => session.ended.cancel(),
            (&Method::POST, "run") => {
                let given = read_json_body(request, BODY_BYTES_MAX).await?;
                return Ok(response::json_response(&self.commands.run(rest, &given, &session).await?));
            }
            _ if !looks && session.login.role() != UserRole::Change => {
                return http_error(StatusCode::FORBIDDEN, "this login is read-only");
            }
            (_, "api") => return proxy_to_daemon(&session, rest, request).await,
            (&Method::POST, "terminal") => {
                return self.terminals.open_shell(&session.daemon, rest, &session.ended).await;
            }
            (&Method::POST, "keys") => {
                self.terminals
                    .send_input(rest, response::read_body_with_limit(request.into_body(), BODY_BYTES_MAX).await?)
                    .await?
            }
            (&Method::PUT, "upload") => upload_to_container(&session.daemon, rest, request).await?,
            _ => return http_error(StatusCode::NOT_FOUND, "page not found"),
        }
        Ok(response::json_response(&Value::Null))
    }

    async fn log_in(&self, from: IpAddr, given: &Value) -> HttpResult {
        let [key, name, password] =
            ["key", "user", "password"].map(|key| given[key].as_str().unwrap_or_default().to_owned());
        let login = match self.users.clone() {
            None => {
                let mut unused = self.key.lock().unwrap_or_else(PoisonError::into_inner);
                if unused.take_if(|wanted| *wanted == hash_token(&key)).is_none() {
                    return http_error(StatusCode::FORBIDDEN, "this link was used already: run skep console again");
                }
                Login::Link
            }
            Some(path) => {
                if !self.lock_sessions().allow_login_attempt(from, Instant::now()) {
                    return http_error(StatusCode::TOO_MANY_REQUESTS, "too many wrong passwords: wait five minutes");
                }
                // An unknown user name may be a password typed in the wrong field, so it is not logged.
                let Some(login) = self.check_password(path, name.clone(), password).await? else {
                    (self.log_line)(&format!("a login from {from} failed"));
                    let message = "the name or the password is wrong, or the login has expired";
                    return http_error(StatusCode::FORBIDDEN, message);
                };
                (self.log_line)(&format!("{name} from {from}: logged in"));
                login
            }
        };
        let actor = match &login {
            Login::Link => None,
            Login::User(user) => Some(format!("{ROOT_PREFIX}{}", user.name)),
            Login::Identity(identity) => Some(identity.actor.clone()),
        };
        let daemon = self.daemon.acting_as(actor.map(|name| Actor { name, from }));
        let token = self.lock_sessions().start_session(login, daemon, from, Instant::now());
        Ok(response::json_response(&json!({ "token": token })))
    }

    /// Looks for the name and password among this host's users, and then among the swarm's identities.
    async fn check_password(&self, users: PathBuf, name: String, password: String) -> HttpResult<Option<Login>> {
        let request = json!({"Name": name, "Password": password});
        let turn = HASHING.acquire().await;
        let verify =
            move || (users::authenticate(users::read_users_file(&users).unwrap_or_default(), &name, &password), turn).0;
        if let Some(user) = tokio::task::spawn_blocking(verify).await.map_err(HttpError::bad_gateway)? {
            return Ok(Some(Login::User(user)));
        }
        let found = match self.daemon.post(LOGIN_PATH, &request).await {
            // The client has not logged in, and gets no details of this host.
            Err(HttpError(StatusCode::BAD_GATEWAY, _)) => {
                return http_error(StatusCode::BAD_GATEWAY, "the console cannot reach its daemon: try again later");
            }
            // The daemon refuses a wrong password, and has no identities unless it is a manager.
            found => found.ok(),
        };
        let identity = found.and_then(|found| serde_json::from_value::<Identity>(found).ok());
        Ok(identity.filter(|identity| !identity.actor.is_empty()).map(|identity| Login::Identity(Box::new(identity))))
    }

    /// Logs out the identities that have been removed or have expired. The daemon refuses their requests already.
    pub(crate) async fn end_revoked_sessions(&self) {
        if !self.lock_sessions().has_identities() {
            return;
        }
        let asked_at = Instant::now();
        // Without a response, the next check tries again.
        let Ok(listed) = self.daemon.get(IDENTITIES_PATH).await else { return };
        let valid: Vec<Identity> = serde_json::from_value(listed).unwrap_or_default();
        self.lock_sessions().end_revoked_sessions(&valid, asked_at);
    }
}

async fn proxy_to_daemon(session: &Session, path: &str, request: Request<Incoming>) -> HttpResult {
    let (head, body) = request.into_parts();
    let target = format!("/{path}?{}", head.uri.query().unwrap_or_default());
    let answer = session
        .daemon
        .send(head.method, &target, bytes_to_body(response::read_body_with_limit(body, BODY_BYTES_MAX).await?), false)
        .await?;
    if (session.login.role() == UserRole::Look || head.headers.contains_key("skep-hide"))
        && !access_policy::is_streaming_endpoint(path)
    {
        let mut value = daemon_client::read_json_response(answer).await?;
        redact_secrets(&mut value);
        return Ok(response::json_response(&value));
    }
    let (theirs, body) = answer.into_parts();
    let mut answer =
        Response::new(streaming_body(body_to_chunk_stream(body).take_until(session.ended.clone().cancelled_owned())));
    *answer.status_mut() = daemon_client::map_unauthorized_to_forbidden(theirs.status);
    answer
        .headers_mut()
        .extend(theirs.headers.get(header::CONTENT_TYPE).map(|kind| (header::CONTENT_TYPE, kind.clone())));
    Ok(answer)
}

/// Writes the request body to a container. The query gives the directory (`path`) and the file name (`name`).
async fn upload_to_container(daemon: &DaemonClient, container: &str, request: Request<Incoming>) -> HttpResult<()> {
    let query = request.uri().query().unwrap_or_default().to_owned();
    let name = url::form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == "name").unwrap_or_default().1;
    let Some(size) = request.body().size_hint().exact().filter(|_| !name.contains('/')) else {
        return http_error(StatusCode::BAD_REQUEST, "an upload needs a plain name and a length");
    };
    let mut header = tar::Header::new_gnu();
    let mut start = tar::Builder::new(Vec::new());
    header.set_size(size);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(skep_os::now().as_secs().unsigned_abs());
    // Only the tar header is built here; the content is streamed.
    start.append_data(&mut header, &*name, std::io::empty()).map_err(HttpError::bad_gateway)?;
    let end = vec![0; (size.next_multiple_of(TAR_BLOCK) - size + 2 * TAR_BLOCK) as usize];
    let [start, end] = [start.get_ref().clone(), end].map(|bytes| stream::iter([Ok(bytes.into())]));
    let tar = streaming_body(start.chain(body_to_chunk_stream(request.into_body())).chain(end));
    let target = format!("/containers/{container}/archive?noOverwriteDirNonDir=1&{query}");
    daemon_client::read_json_response(daemon.send(Method::PUT, &target, tar, false).await?).await.map(drop)
}

async fn read_json_body(request: Request<Incoming>, bytes_max: usize) -> HttpResult<Value> {
    let bytes = response::read_body_with_limit(request.into_body(), bytes_max).await?;
    serde_json::from_slice(&bytes).or_else(|_| http_error(StatusCode::BAD_REQUEST, "the request is not JSON"))
}
