//! What an engine did in one case.

use serde::{Deserialize, Serialize};
use serde_json::Value;

#[derive(Serialize, Deserialize)]
pub(crate) struct Recording {
    /// The result of each step.
    pub(crate) results: Vec<Value>,
    pub(crate) events: Vec<Value>,
}
