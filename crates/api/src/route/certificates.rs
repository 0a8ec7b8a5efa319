//! `/skep/certificates`: the certificates of HTTPS routes.

use crate::backend::ApiBackend;
use crate::error::{HandlerResult, ok_json};
use crate::extractors::{NameParam, QueryParams};
use axum::Router;
use axum::extract::State;
use axum::routing::{get, post};
use skep_api_types::certificate::Certificate;
use skep_certificates::renewal_request::renew_now;
use skep_certificates::status::{CertificateStatus, list_certificates};
use skep_model::{Error, Timestamp};

const FILTERS: [&str; 3] = ["host", "service", "state"];

pub(crate) fn routes() -> Router<ApiBackend> {
    Router::new().route("/skep/certificates", get(list)).route("/skep/certificates/{name}/renew", post(renew))
}

async fn list(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let filters = query.parse_filters(&FILTERS)?;
    let mut all = list_certificates(&backend.swarm.manager_handle()?, skep_os::now());
    all.retain(|one| {
        filters.matches_prefix("host", &one.host)
            && filters.matches_any("service", |name| one.services.iter().any(|service| service == name))
            && filters.matches_exactly("state", one.state.name())
    });
    ok_json(&all.into_iter().map(to_json).collect::<Vec<_>>())
}

/// Orders a certificate now, and responds with it once it is stored.
async fn renew(State(backend): State<ApiBackend>, NameParam(host): NameParam) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    Box::pin(renew_now(&control, &host)).await?;
    let renewed = list_certificates(&control, skep_os::now()).into_iter().find(|one| one.host == host);
    ok_json(&to_json(renewed.ok_or_else(|| Error::not_found(format!("the route of {host} has been removed")))?))
}

fn to_json(status: CertificateStatus) -> Certificate {
    let time = |time: Option<Timestamp>| time.map(Timestamp::to_rfc3339).unwrap_or_default();
    Certificate {
        host: status.host,
        services: status.services,
        source: status.source,
        expires_at: time(status.certificate.as_ref().map(|certificate| certificate.not_after)),
        issuer: status.certificate.map(|certificate| certificate.issuer).unwrap_or_default(),
        state: status.state.name().to_owned(),
        error: status.problem.unwrap_or_default(),
        next_attempt_at: time(status.next_attempt),
    }
}
