//! `/skep/access`: identities and the audit log.

use super::ownership;
use crate::access_authority::{AccessAuthority, credential_digest};
use crate::backend::ApiBackend;
use crate::error::{HandlerResult, json_reply, no_content_response, ok_json, ok_json_list};
use crate::extractors::{JsonBody, NameParam, QueryParams};
use axum::Router;
use axum::extract::State;
use axum::routing::{delete, get, post};
use http::StatusCode;
use skep_api_types::access::{self as wire, IDENTITIES_PATH, LOG_PATH, LOGIN_PATH};
use skep_model::access::{AccessRole, AuditEntry, Grant, REVOKED_SUFFIX};
use skep_model::{Error, Result, Timestamp};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// The values of [`result_name`].
const RESULT_NAMES: [&str; 4] = ["accepted", "denied", "failed", "unknown"];

/// A shorter password would need a slow hash.
const PASSWORD_LENGTH_MIN: usize = 24;

pub(crate) fn routes() -> Router<ApiBackend> {
    Router::new()
        .route(IDENTITIES_PATH, get(list).post(create))
        .route(&format!("{IDENTITIES_PATH}/{{name}}"), delete(remove))
        .route(LOGIN_PATH, post(log_in))
        .route(LOG_PATH, get(list_audit_log))
        .merge(ownership::routes())
}

async fn list(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let filters = query.parse_filters(&["name", "role", "stack"])?;
    let mut grants = backend.swarm.manager_handle()?.grants();
    grants.retain(|grant| {
        filters.matches_prefix("name", &grant.id)
            && filters.matches_exactly("role", grant.role.as_str())
            && filters.matches_any("stack", |stack| grant.sees(stack))
    });
    ok_json_list(grants.iter().map(|grant| identity_json(grant)))
}

async fn create(
    State(backend): State<ApiBackend>,
    JsonBody(request): JsonBody<wire::IdentityRequest>,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let mut grant = to_grant(&request).map_err(|error| error.context(format!("identity {:?}", request.name)))?;
    let mut created = wire::CreatedIdentity::default();
    if !request.certificate_request.is_empty() {
        let authority = AccessAuthority::read_or_create(&control).await?;
        (created.certificate, grant.certificate_digest) =
            authority.sign_client(&grant.id, &request.certificate_request)?;
        created.authority = authority.certificate_pem;
    }
    let new_stacks = ownership::stacks_without_owner(&control, &grant);
    let (grant, mut warnings) = control.create_grant(grant).await?;
    for stack in new_stacks {
        if let Err(error) = ownership::claim_released_builds(&control, &stack).await {
            warnings.push(format!("images of stack {stack} may still be shared (access give image): {error}"));
        }
    }
    let nodes = control.nodes();
    let addresses = nodes.iter().filter_map(|node| node.manager_status.as_ref()?.address.parse::<SocketAddr>().ok());
    let managers = addresses.map(|address| address.ip().to_string()).collect();
    Ok(json_reply(StatusCode::CREATED, &wire::CreatedIdentity { actor: grant.actor(), managers, warnings, ..created }))
}

fn to_grant(request: &wire::IdentityRequest) -> Result<Grant> {
    let role = AccessRole::parse(&request.role).ok_or_else(|| Error::invalid("the role is view, deploy or admin"))?;
    let ports = |text: &String| {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let malformed = || Error::invalid(format!("{text:?} is not a port, or a range such as 8000-8010"));
        first.parse().ok().zip(last.parse().ok()).ok_or_else(malformed)
    };
    let address = |text: &String| {
        let parsed = text.parse::<IpAddr>().map_err(|_| Error::invalid(format!("{text:?} is not an IP address")));
        parsed.map(|address| address.to_string())
    };
    let password = &request.password.0;
    if (1..PASSWORD_LENGTH_MIN).contains(&password.len()) {
        return Err(Error::invalid(format!("a password has at least {PASSWORD_LENGTH_MIN} random characters")));
    }
    Ok(Grant {
        id: request.name.clone(),
        role,
        stacks: request.stacks.iter().cloned().collect(),
        forks: request.forks.iter().cloned().collect(),
        hosts: request.hosts.iter().cloned().collect(),
        ports: request.ports.iter().map(ports).collect::<Result<_>>()?,
        expires_at: match request.lifetime_seconds {
            0 => Timestamp::NEVER,
            seconds => skep_os::now().saturating_add(Duration::from_secs(seconds)),
        },
        password_digest: if password.is_empty() { String::new() } else { credential_digest(password.as_bytes()) },
        addresses: request.addresses.iter().map(address).collect::<Result<_>>()?,
        ..Grant::default()
    })
}

async fn remove(State(backend): State<ApiBackend>, NameParam(name): NameParam) -> HandlerResult {
    backend.swarm.manager_handle()?.remove_grant(&name).await?;
    no_content_response()
}

/// Checks a password for the console, and responds with its identity.
async fn log_in(State(backend): State<ApiBackend>, JsonBody(login): JsonBody<wire::Login>) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    control.catch_up_for_read().await;
    let digest = credential_digest(login.password.0.as_bytes());
    let found = control.find_grant(|grant| grant.id == login.name && grant.password_digest == digest);
    let grant = found.filter(|grant| !grant.has_expired(skep_os::now()));
    ok_json(&identity_json(&*grant.ok_or_else(|| Error::forbidden("the name or the password is wrong"))?))
}

fn identity_json(grant: &Grant) -> wire::Identity {
    let ports = |(first, last): &(u16, u16)| if first == last { first.to_string() } else { format!("{first}-{last}") };
    wire::Identity {
        name: grant.id.clone(),
        role: grant.role.as_str().into(),
        stacks: grant.stacks.iter().cloned().collect(),
        forks: grant.forks.iter().cloned().collect(),
        hosts: grant.hosts.iter().cloned().collect(),
        ports: grant.ports.iter().map(ports).collect(),
        created_at: grant.meta.created_at.to_rfc3339(),
        expires_at: if grant.expires_at.is_set() { grant.expires_at.to_rfc3339() } else { String::new() },
        has_expired: grant.has_expired(skep_os::now()),
        actor: grant.actor(),
    }
}

/// Lists the `?last=` entries that match the filters, oldest first. Without the parameter, it lists all.
async fn list_audit_log(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let filters = query.parse_filters(&["result", "subject", "who"])?;
    // An empty list would be read as proof that nothing was denied.
    if let Some(unknown) = filters.values("result").find(|result| !RESULT_NAMES.contains(result)) {
        let known = RESULT_NAMES.join(", ");
        return Err(Error::invalid(format!("invalid filter 'result={unknown}': use one of {known}")).into());
    }
    let last = query.get_integer("last")?.and_then(|last| usize::try_from(last).ok()).filter(|last| *last > 0);
    let mut entries = backend.swarm.manager_handle()?.audit_entries();
    entries.retain(|entry| {
        filters.matches_any("who", |who| entry.who == who || entry.who.strip_suffix(REVOKED_SUFFIX) == Some(who))
            && filters.matches_prefix("subject", &entry.subject)
            && filters.matches_exactly("result", result_name(entry))
    });
    let skipped = entries.len().saturating_sub(last.unwrap_or(usize::MAX));
    ok_json_list(entries.iter().skip(skipped).map(|entry| wire::AuditEntry {
        at: entry.at.to_rfc3339(),
        who: entry.who.clone(),
        from: entry.from.clone(),
        manager: entry.manager.clone(),
        action: entry.action.clone(),
        subject: entry.subject.clone(),
        detail: entry.detail.clone(),
        result: result_name(entry).into(),
    }))
}

fn result_name(entry: &AuditEntry) -> &'static str {
    match entry.status {
        0 => "unknown",
        1..=399 => "accepted",
        401 | 403 => "denied",
        _ => "failed",
    }
}
