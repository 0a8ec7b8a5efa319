//! API types and filters for volumes.

pub(crate) use skep_api_types::volume::VolumeUsageData;

use super::{none_if_empty_map, reject_unsupported_fields, wrapper};
use crate::filters::Filters;
use serde::Serialize;
use skep_api_types::volume::{self as shared, VolumeStatus};
use skep_model::Result;
use skep_model::volume::VolumeInfo;

pub(crate) const FILTERS: [&str; 4] = ["dangling", "driver", "label", "name"];
pub(crate) const PRUNE_FILTERS: [&str; 3] = ["all", "label", "label!"];

wrapper!(CreateBody(shared::VolumeCreateRequest));

impl CreateBody {
    /// Validates the request.
    ///
    /// # Errors
    /// The request is for a cluster volume, or the name is invalid.
    pub(crate) fn validate(&self) -> Result<()> {
        reject_unsupported_fields(&[("ClusterVolumeSpec", self.cluster_volume_spec.is_some())])?;
        if self.name.is_empty() {
            return Ok(());
        }
        super::validate_object_name("volume", &self.name)
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct VolumeListResponse {
    pub(crate) volumes: Vec<Volume>,
    pub(crate) warnings: Option<Vec<String>>,
}

wrapper!(Volume(shared::Volume));

impl Volume {
    pub(crate) fn from_model(volume: &VolumeInfo) -> Self {
        // Volume timestamps are truncated to seconds.
        let created = skep_model::Timestamp(volume.created.as_secs() * 1_000_000_000);
        Self(shared::Volume {
            created_at: created.to_rfc3339(),
            driver: if volume.driver.is_empty() { "local".into() } else { volume.driver.clone() },
            labels: none_if_empty_map(volume.labels.clone()),
            mountpoint: volume.mountpoint.clone(),
            name: volume.name.clone(),
            options: none_if_empty_map(volume.options.clone()),
            status: volume_status_json(volume),
            scope: if volume.global { "global" } else { "local" }.into(),
            usage_data: None,
        })
    }
}

/// Whether a volume matches the list filters. `used` is whether a container mounts it.
///
/// # Errors
/// A filter value is invalid.
pub(crate) fn matches_filters(volume: &VolumeInfo, used: bool, filters: &Filters) -> Result<bool> {
    let dangling = filters.parse_bool("dangling")?;
    Ok(dangling.is_none_or(|wanted| wanted != used)
        && filters.matches_exactly("driver", if volume.driver.is_empty() { "local" } else { &volume.driver })
        && filters.matches_regex("name", &volume.name)
        && filters.matches_all_labels("label", &volume.labels))
}

fn volume_status_json(volume: &VolumeInfo) -> VolumeStatus {
    VolumeStatus {
        stale_since: volume.stale_since.is_set().then(|| volume.stale_since.to_rfc3339()),
        used_by: (!volume.used_by.is_empty()).then(|| volume.used_by.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use skep_model::Timestamp;

    #[test]
    fn it_prints_like_dockers() {
        let volume = VolumeInfo {
            name: "gv".into(),
            mountpoint: "/m".into(),
            created: Timestamp(1_500_000_000_123_000_000),
            ..VolumeInfo::default()
        };
        assert_eq!(
            serde_json::to_value(Volume::from_model(&volume)).unwrap(),
            json!({"CreatedAt": "2017-07-14T02:40:00Z", "Driver": "local", "Labels": null, "Mountpoint": "/m",
                   "Name": "gv", "Options": null, "Scope": "local"})
        );
    }

    #[test]
    fn odd_requests_are_refused() {
        let check = |value| serde_json::from_value::<CreateBody>(value).unwrap().validate();
        assert!(check(json!({})).is_ok() && check(json!({"Name": "ok1", "Driver": "local"})).is_ok());
        assert!(check(json!({"ClusterVolumeSpec": {}})).is_err());
        let long = check(json!({"Name": "é".repeat(10_000)})).unwrap_err();
        assert!(long.message.len() < 1000);
    }

    #[test]
    fn dangling_means_unused() {
        let volume = VolumeInfo { name: "v".into(), ..VolumeInfo::default() };
        let check = |used, text: &str| matches_filters(&volume, used, &Filters::parse(text).unwrap()).unwrap();
        assert!(check(false, r#"{"dangling":["1"]}"#) && !check(true, r#"{"dangling":["true"]}"#));
        assert!(check(true, r#"{"dangling":["false"],"name":["v"],"driver":["local"]}"#));
    }
}
