//! Reports the latest requests to this node's tasks to the leader, which judges a release by them.

use crate::backend::ApiBackend;
use crate::error::{HandlerResult, ok_json};
use crate::extractors::QueryParams;
use axum::extract::State;
use skep_model::Error;
use skep_model::request_watch::SampleQuery;

pub(crate) async fn report_samples(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let after = query.get("after").parse().map_err(|_| Error::invalid("after must be the number of a sample"))?;
    let query = SampleQuery { service: query.get("service").to_owned(), after };
    ok_json(&backend.network.request_samples(&query).await?)
}
