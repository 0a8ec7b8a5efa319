//! The attributes that `logs --details` prints before each line.

use skep_engine::container::log_line_attributes;
use skep_model::container::ContainerInfo;
use std::collections::BTreeMap;
use url::form_urlencoded::byte_serialize;

/// Formats the attributes that `logs --details` shows for a container: the labels, environment variables and tag that
/// its log options select.
pub(crate) fn container_log_details(info: &ContainerInfo) -> String {
    format_log_details(&log_line_attributes(info))
}

/// Formats log details as URL-encoded `name=value` pairs, separated by commas.
fn format_log_details(chosen: &BTreeMap<String, String>) -> String {
    let escape = |text: &str| byte_serialize(text.as_bytes()).collect::<String>();
    let pairs = chosen.iter().map(|(name, value)| format!("{}={}", escape(name), escape(value)));
    pairs.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn details_are_escaped() {
        let chosen = [("a b", "1,2"), ("c", "d")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(format_log_details(&chosen.into()), "a+b=1%2C2,c=d");
    }
}
