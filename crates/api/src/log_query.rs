//! Query parameters of the log routes of containers, tasks and services.

use crate::request::Query;
use skep_engine::container::LogOptions;
use skep_model::{Error, Result};

/// # Errors
/// Neither stream chosen, or a time or number that is none.
pub(crate) fn log_options(query: &Query) -> Result<LogOptions> {
    let (stdout, stderr) = (query.flag("stdout"), query.flag("stderr"));
    if !stdout && !stderr {
        return Err(Error::invalid("Bad parameters: you must choose at least one stream"));
    }
    // Whatever is not a number means all, as with the reference.
    let tail = query.get("tail").parse().ok();
    let (since, until) = (query.time("since")?, query.time("until")?);
    Ok(LogOptions { stdout, stderr, follow: query.flag("follow"), since, until, tail })
}
