//! `/swarm/backup`, `/swarm/restore` and `/swarm/repository/`, which are skep extensions.

use super::service_backups::{parse_remedies, report_response, to_wire};
use crate::backend::{ApiBackend, SwarmInitRequest, SwarmRestoreRequest};
use crate::error::{HandlerResult, ok_json};
use crate::extractors::{JsonBody, QueryParams};
use axum::body::Body;
use axum::extract::State;
use axum::response::IntoResponse;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderMap, header};
use http_body_util::{BodyExt, Limited};
use skep_api_types::service as wire;
use skep_backup::{BackupReport, SwarmBackupRequest};
use skep_model::{Error, Result};

/// Header with the base64-encoded passphrase or unlock key.
const SECRET_HEADER: &str = "X-Skep-Secret";
const SECRET_BYTES_MAX: usize = 4096;
/// Maximum size of a backup in bytes. The whole backup is held in memory.
const BACKUP_BYTES_MAX: usize = 512 << 20;

pub(crate) async fn backup(State(backend): State<ApiBackend>, headers: HeaderMap) -> HandlerResult {
    let passphrase = passphrase_from_headers(&headers)?;
    let file = backend.swarm.manager_handle()?.create_swarm_backup(passphrase).await?;
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], file).into_response())
}

pub(crate) async fn restore(
    State(backend): State<ApiBackend>,
    query: QueryParams,
    headers: HeaderMap,
    body: Body,
) -> HandlerResult {
    let secret = passphrase_from_headers(&headers)?
        .ok_or_else(|| Error::invalid(format!("the header {SECRET_HEADER} is needed")))?;
    let read = Limited::new(body, BACKUP_BYTES_MAX).collect().await;
    let file = read.map_err(|e| Error::invalid(format!("cannot read the backup: {e}")))?.to_bytes().to_vec();
    let request = SwarmInitRequest {
        listen_addr: query.get("listenAddr").to_owned(),
        advertise_addr: query.get("advertiseAddr").to_owned(),
        data_path_addr: query.get("dataPathAddr").to_owned(),
        restore: Some(SwarmRestoreRequest { file, secret }),
        ..SwarmInitRequest::default()
    };
    ok_json(&backend.swarm.init(request).await?)
}

pub(crate) async fn back_up_to_repository(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let plans = backend.swarm.backup_plans()?;
    if !query.get_bool("resume") {
        return report_response(plans.back_up_swarm_now(parse_remedies(&query)).await?);
    }
    let done = match plans.resume_backups().await? {
        true => "Backups are resumed. Those from before the restore stay until you remove them.",
        false => "Backups are not paused.",
    };
    report_response(BackupReport { remedies: vec![done.to_owned()], ..BackupReport::default() })
}

pub(crate) async fn fetch_from_repository(
    State(backend): State<ApiBackend>,
    JsonBody(request): JsonBody<wire::SwarmBackupFetchRequest>,
) -> HandlerResult {
    let wire::SwarmBackupFetchRequest { repository, password, bucket_keys, backup } = request;
    let request = SwarmBackupRequest { location: repository, password: password.0, bucket_keys: bucket_keys.0, backup };
    let fetched = backend.swarm.fetch_swarm_backup(request).await?;
    ok_json(&wire::SwarmBackupFetchResponse {
        backup: to_wire(fetched.backup),
        state: STANDARD.encode(fetched.state),
        warnings: fetched.warnings,
    })
}

fn passphrase_from_headers(headers: &HeaderMap) -> Result<Option<String>> {
    let Some(value) = headers.get(SECRET_HEADER) else { return Ok(None) };
    let malformed = || Error::invalid(format!("the header {SECRET_HEADER} is not text in base64"));
    let bytes = STANDARD.decode(value.as_bytes()).map_err(|_| malformed())?;
    if bytes.len() > SECRET_BYTES_MAX {
        return Err(malformed());
    }
    String::from_utf8(bytes).map(Some).map_err(|_| malformed())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_travel_in_base64() {
        let read = |value: Option<&'static str>| {
            let mut headers = HeaderMap::new();
            value.map(|value| headers.insert(SECRET_HEADER, value.parse().unwrap()));
            passphrase_from_headers(&headers).map_err(|_| ())
        };
        assert_eq!(read(None), Ok(None));
        assert_eq!(read(Some("Y29ycmVjdCBow7Zyc2U=")), Ok(Some("correct h\u{f6}rse".into())));
        assert_eq!(read(Some("not base64")), Err(()));
        assert_eq!(read(Some("/w==")), Err(()));
    }
}
