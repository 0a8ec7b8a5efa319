//! Fetches services from the daemon, and sends their specs to it.

use crate::client::{RequestPayload, encode_path_segment};
use crate::cmd::print_warnings;
use crate::response::decode;
use crate::{Client, CommandResult};
use hyper::Method;
use skep_api_types::Lossless;
use skep_api_types::service::{Mode, Service, ServiceResponse, ServiceSpec};

/// Sends a spec to a service's create or update path, and prints the daemon's warnings.
pub(crate) async fn post_service_spec(
    client: &Client,
    path: &str,
    headers: &[(&str, String)],
    spec: Lossless<ServiceSpec>,
) -> CommandResult<ServiceResponse> {
    let response: ServiceResponse =
        decode(&client.request_json(Method::POST, path, headers, RequestPayload::Json(spec.to_json())).await?)?;
    print_warnings(&response.warnings);
    Ok(response)
}

/// Fetches a service by name or ID. The result is boxed because it is large, and callers hold it across `await`.
pub(super) async fn fetch_service(client: &Client, name: &str) -> CommandResult<Box<Service>> {
    client.get_decoded(&format!("/services/{}", encode_path_segment(name))).await
}

/// Fetches a service's ID, version and spec.
pub(super) async fn fetch_spec(client: &Client, name: &str) -> CommandResult<(String, String, Lossless<ServiceSpec>)> {
    let service = client.get_lossless::<Service>(&format!("/services/{}", encode_path_segment(name))).await?;
    Ok((service.id.clone(), service.meta.version.index.to_string(), service.editable_spec()))
}

pub(crate) fn service_mode_name(mode: &Mode) -> &'static str {
    match mode {
        Mode { global: Some(_), .. } => "global",
        Mode { global_job: Some(_), .. } => "global job",
        Mode { replicated_job: Some(_), .. } => "replicated job",
        _ => "replicated",
    }
}
