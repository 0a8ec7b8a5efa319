//! Tracks the running builds that clients control through BuildKit's gateway API, and their results.

use crate::proto::gateway::Result as BuildResult;
use crate::proto::gateway::result::Result as Reference;
use crate::status_log::BuildStatusLog;
use skep_build::BuiltImages;
use skep_model::{Error, Result};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::{oneshot, watch};

/// Running gateway (client-driven) builds, by name.
#[derive(Default)]
pub(crate) struct GatewayBuilds {
    open: Mutex<HashMap<String, Arc<GatewayBuild>>>,
    pub(crate) changes: watch::Sender<u64>,
}

pub(crate) struct GatewayBuild {
    pub(crate) session: String,
    pub(crate) status_log: Arc<BuildStatusLog>,
    /// Warnings about the options of the `Solve` call, which the builds of the gateway print.
    pub(crate) warnings: Vec<String>,
    /// The results that the client has built so far, keyed by the ID with which the client refers to each in later
    /// gateway calls.
    pub(crate) results: Mutex<HashMap<String, BuiltImages>>,
    pub(crate) returned: Mutex<Option<oneshot::Sender<Result<BuiltImages>>>>,
}

impl GatewayBuilds {
    pub(crate) fn lock(&self) -> MutexGuard<'_, HashMap<String, Arc<GatewayBuild>>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl GatewayBuild {
    pub(crate) fn images_for_build_result(&self, result: Option<BuildResult>) -> Result<BuiltImages> {
        let id = match result.and_then(|result| result.result) {
            None => return Ok(BuiltImages::default()),
            Some(Reference::RefDeprecated(id)) => id,
            Some(Reference::Ref(reference)) => reference.id,
            Some(Reference::Refs(map)) => {
                require_single_result_id(map.refs.into_values().map(|reference| reference.id))?
            }
            Some(Reference::RefsDeprecated(map)) => require_single_result_id(map.refs.into_values())?,
        };
        if id.is_empty() {
            return Ok(BuiltImages::default());
        }
        let results = self.results.lock().unwrap_or_else(PoisonError::into_inner);
        results.get(&id).cloned().ok_or_else(|| Error::invalid(format!("no such result {id}")))
    }
}

fn require_single_result_id(mut ids: impl Iterator<Item = String>) -> Result<String> {
    let first = ids.next().unwrap_or_default();
    match ids.next() {
        None => Ok(first),
        Some(_) => Err(Error::not_implemented("results assembled by the client are not supported")),
    }
}
