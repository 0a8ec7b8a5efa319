//! Stopping a service, and starting it with as many replicas as it had.

use crate::{Error, Result};
use skep_api_types::service::{Mode, ServiceSpec};
use skep_model::service::STOPPED_REPLICAS_LABEL;

/// Scales a spec to zero and stores the previous replica count in a label. An already stopped service is left
/// unchanged.
pub fn scale_spec_to_zero(name: &str, spec: &mut ServiceSpec) -> Result {
    let count = replica_count(name, spec)?;
    // An idle autoscaled service needs the label too, or the next request would start it.
    if count > 0 || (is_autoscaled(spec) && !spec.labels.contains_key(STOPPED_REPLICAS_LABEL)) {
        spec.labels.insert(STOPPED_REPLICAS_LABEL.into(), count.max(1).to_string());
        spec.mode = Mode::replicated(Some(0));
    }
    Ok(())
}

/// Restores the replica count stored by `stop`, unless the service has been scaled up since.
pub fn scale_spec_to_saved_replicas(name: &str, spec: &mut ServiceSpec) -> Result {
    let count = replica_count(name, spec)?;
    let remembered = spec.labels.remove(STOPPED_REPLICAS_LABEL);
    if count > 0 {
        return Ok(());
    }
    let remembered = remembered.and_then(|text| text.parse::<u64>().ok());
    let Some(count) = remembered else {
        return Err(Error::new(format!(
            "{name}: 'skep service stop' did not stop it, so how many replicas it had is not known: use 'skep service scale {name}=N'"
        )));
    };
    spec.mode = Mode::replicated(Some(count));
    Ok(())
}

fn replica_count(name: &str, spec: &ServiceSpec) -> Result<u64> {
    let Some(replicated) = &spec.mode.replicated else {
        return Err(Error::new(format!(
            "{name}: only replicated services can be stopped and started. A global service runs wherever its constraints let it: add one that no node meets, as in 'skep service update --constraint-add node.hostname==none {name}'. A job ends by itself, and 'skep service scale {name}=0' pauses a scheduled one"
        )));
    };
    Ok(replicated.replicas.unwrap_or(1))
}

/// Whether the daemon decides on the replica count of a service with this spec, unless the service is stopped.
pub fn is_autoscaled(spec: &ServiceSpec) -> bool {
    let is_set = |key: &str| spec.labels.get(key).is_some_and(|value| !value.trim().is_empty());
    is_set(skep_settings::AUTOSCALE_MIN) || is_set(skep_settings::AUTOSCALE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::decode_test_json;
    use serde_json::json;

    #[test]
    fn a_stopped_service_starts_with_the_replicas_it_had() {
        let before: ServiceSpec =
            decode_test_json(json!({"Labels": {"a": "b"}, "Mode": {"Replicated": {"Replicas": 3}}}));
        let mut spec = before.clone();
        scale_spec_to_zero("web", &mut spec).unwrap();
        let expect = decode_test_json(
            json!({"Labels": {"a": "b", STOPPED_REPLICAS_LABEL: "3"}, "Mode": {"Replicated": {"Replicas": 0}}}),
        );
        assert_eq!(spec, expect);
        scale_spec_to_zero("web", &mut spec).unwrap();
        assert_eq!(spec, expect, "stopping twice forgets nothing");
        scale_spec_to_saved_replicas("web", &mut spec).unwrap();
        assert_eq!(spec, before);
        scale_spec_to_saved_replicas("web", &mut spec).unwrap();
        assert_eq!(spec, before, "what runs is left alone");
    }

    #[test]
    fn what_cannot_be_stopped_or_started_says_what_to_do() {
        let error = |result: Result<()>| result.unwrap_err().to_string();
        let mut global = decode_test_json(json!({"Mode": {"Global": {}}}));
        assert!(error(scale_spec_to_zero("agent", &mut global)).contains("--constraint-add"));
        let mut empty = decode_test_json(json!({"Labels": null, "Mode": {"Replicated": {"Replicas": 0}}}));
        assert!(error(scale_spec_to_saved_replicas("web", &mut empty)).contains("skep service scale web=N"));
    }
}
