//! Query parameters of the log routes of containers, tasks and services.

use crate::extractors::QueryParams;
use skep_engine::container::{LogOptions, LogPattern};
use skep_model::{Error, Result};

/// Parses the log query parameters.
///
/// # Errors
/// Neither stdout nor stderr is selected, or a timestamp or the pattern is invalid.
pub(crate) fn parse_log_options(query: &QueryParams) -> Result<LogOptions> {
    let stdout = query.get_bool("stdout");
    let stderr = query.get_bool("stderr");
    if !stdout && !stderr {
        return Err(Error::invalid("Bad parameters: you must choose at least one stream"));
    }
    // As in Docker, any non-numeric value means all lines.
    let tail = query.get("tail").parse().ok();
    let since = query.get_timestamp("since")?;
    let until = query.get_timestamp("until")?;
    let pattern = query.get_nonempty("grep").map(LogPattern::new).transpose()?;
    Ok(LogOptions { stdout, stderr, follow: query.get_bool("follow"), since, until, tail, pattern })
}
