//! Query parameters of the log routes of containers, tasks and services.

use crate::request::Query;
use skep_engine::container::LogOptions;
use skep_model::{Error, Result};

/// Parses the log query parameters.
///
/// # Errors
/// Neither stdout nor stderr is selected, or a timestamp or number is invalid.
pub(crate) fn log_options(query: &Query) -> Result<LogOptions> {
    let stdout = query.flag("stdout");
    let stderr = query.flag("stderr");
    if !stdout && !stderr {
        return Err(Error::invalid("Bad parameters: you must choose at least one stream"));
    }
    // As in Docker, any non-numeric value means all lines.
    let tail = query.get("tail").parse().ok();
    let since = query.time("since")?;
    let until = query.time("until")?;
    Ok(LogOptions { stdout, stderr, follow: query.flag("follow"), since, until, tail })
}
