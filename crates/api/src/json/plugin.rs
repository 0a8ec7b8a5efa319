//! The JSON format and filters of managed plugins.

use crate::filters::Filters;
use serde_json::{Value, json};
use skep_engine::plugin::PluginInfo;
use skep_model::Result;

pub(crate) const FILTERS: [&str; 2] = ["capability", "enabled"];

/// Converts a plugin to the JSON for `inspect` and `ls`. The config's fields already have the API's names.
pub(crate) fn plugin_json(plugin: &PluginInfo) -> Value {
    json!({
        "Id": plugin.id,
        "Name": plugin.name,
        "Enabled": plugin.enabled,
        "Settings": plugin.settings,
        "PluginReference": plugin.reference,
        "Config": plugin.config,
    })
}

/// Whether a plugin matches the list filters.
///
/// # Errors
/// A filter value is invalid.
pub(crate) fn matches_filters(plugin: &PluginInfo, filters: &Filters) -> Result<bool> {
    let enabled = filters.parse_bool("enabled")?;
    // For example, `volumedriver` matches `docker.volumedriver/1.0`.
    let offers = |wanted: &str| {
        plugin.config.interface.types.iter().any(|kind| {
            let name = kind.split('/').next().unwrap_or_default();
            name == wanted || name.strip_prefix("docker.") == Some(wanted)
        })
    };
    Ok(enabled.is_none_or(|wanted| wanted == plugin.enabled) && filters.matches_any("capability", offers))
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_engine::plugin::PluginConfig;

    #[test]
    fn filters_choose_by_state_and_capability() {
        let mut config = PluginConfig::default();
        config.interface.types = vec!["docker.volumedriver/1.0".into()];
        let one = PluginInfo { enabled: true, config, ..PluginInfo::default() };
        let check = |text: &str| matches_filters(&one, &Filters::parse(text).unwrap()).unwrap();
        assert!(check("") && check(r#"{"enabled":["true"],"capability":["volumedriver"]}"#));
        assert!(!check(r#"{"enabled":["false"]}"#) && !check(r#"{"capability":["networkdriver"]}"#));
    }
}
