//! Validates the fields of a service spec. Conflicts with other services are checked elsewhere.

use super::invalid_argument_error;
use crate::plan::parse_constraints;
use crate::store::Store;
use skep_model::image::ImageReference;
use skep_model::service::{
    AFFINITY_BY_ADDRESS, AFFINITY_LABEL, EndpointMode, EndpointSpec, PublishMode, SecretOrConfigTarget, ServiceMode,
    ServiceSpec, TaskContainerSpec, TaskResources, UpdateConfig,
};
use skep_model::{Error, Result, name_validation};
use std::collections::BTreeMap;
use std::time::Duration;

/// Minimum CPU limit or reservation: 0.001 CPU.
const NANO_CPUS_MIN: i64 = 1_000_000;
const MEMORY_BYTES_MIN: i64 = 4 << 20;
const HEALTH_DURATION_MIN: Duration = Duration::from_millis(1);
/// Maximum number of replicas. More is assumed to be a typo, and each replica costs a stored object.
const REPLICAS_MAX: u64 = 1_000_000;
/// Maximum value of a count in a service spec. Clients send counts as signed integers, so any larger value was
/// negative.
const COUNT_MAX: u64 = i64::MAX as u64;

/// Validates a service spec.
///
/// # Errors
/// The first rule that the spec violates.
pub(super) fn validate_service_spec(store: &Store, spec: &ServiceSpec) -> Result<()> {
    name_validation::validate_service_name(&spec.name)?;
    validate_service_mode(&spec.mode)?;
    validate_container_spec(&spec.task.container)?;
    validate_resources(&spec.task.resources)?;
    parse_constraints(&spec.task.placement.constraints).map_err(invalid_argument_error)?;
    if spec.mode.is_job() && spec.update.is_some() {
        return Err(invalid_argument_error("Jobs may not have an update config"));
    }
    validate_update_config(spec.update.as_ref())?;
    validate_update_config(spec.rollback.as_ref())?;
    validate_endpoint_spec(&spec.endpoint)?;
    validate_session_affinity(spec)?;
    validate_secret_and_config_refs(store, &spec.task.container)
}

/// Refuses an update that changes an immutable field.
///
/// # Errors
/// Mode or name differ.
pub(super) fn reject_immutable_changes(before: &ServiceSpec, after: &ServiceSpec) -> Result<()> {
    if before.name != after.name {
        let text = "rpc error: code = Unimplemented desc = renaming services is not supported";
        return Err(Error::not_implemented(text));
    }
    if std::mem::discriminant(&before.mode) != std::mem::discriminant(&after.mode) {
        let text = "rpc error: code = Unimplemented desc = service mode change is not allowed";
        return Err(Error::not_implemented(text));
    }
    Ok(())
}

fn validate_service_mode(mode: &ServiceMode) -> Result<()> {
    match mode {
        ServiceMode::Replicated { replicas } if *replicas > COUNT_MAX => {
            Err(invalid_argument_error("Number of replicas must be non-negative"))
        }
        ServiceMode::Replicated { replicas } if *replicas > REPLICAS_MAX => {
            Err(invalid_argument_error(format!("{replicas} replicas are more than the {REPLICAS_MAX} allowed")))
        }
        ServiceMode::ReplicatedJob { max_concurrent, .. } if *max_concurrent > COUNT_MAX => {
            Err(invalid_argument_error("Maximum concurrent jobs must not be negative"))
        }
        ServiceMode::ReplicatedJob { total_completions, .. } if *total_completions > COUNT_MAX => {
            Err(invalid_argument_error("Total completed jobs must not be negative"))
        }
        ServiceMode::ReplicatedJob { total_completions, .. } if *total_completions > REPLICAS_MAX => Err(
            invalid_argument_error(format!("{total_completions} completions are more than the {REPLICAS_MAX} allowed")),
        ),
        ServiceMode::Replicated { .. }
        | ServiceMode::Global
        | ServiceMode::ReplicatedJob { .. }
        | ServiceMode::GlobalJob => Ok(()),
    }
}

fn validate_container_spec(container: &TaskContainerSpec) -> Result<()> {
    if container.image.is_empty() {
        return Err(invalid_argument_error("ContainerSpec: image reference must be provided"));
    }
    if ImageReference::parse(&container.image).is_err() {
        return Err(invalid_argument_error(format!(
            "ContainerSpec: {:?} is not a valid repository/tag",
            container.image
        )));
    }
    let mut targets = std::collections::BTreeSet::new();
    for mount in &container.mounts {
        if !targets.insert(mount.target.as_str()) {
            return Err(invalid_argument_error(format!("ContainerSpec: duplicate mount point: {}", mount.target)));
        }
    }
    let Some(health) = &container.healthcheck else { return Ok(()) };
    let durations = [
        ("Interval", health.interval),
        ("Timeout", health.timeout),
        ("StartPeriod", health.start_period),
        ("StartInterval", health.start_interval),
    ];
    for (name, duration) in durations {
        if !duration.is_zero() && duration < HEALTH_DURATION_MIN {
            return Err(invalid_argument_error(format!(
                "ContainerSpec: {name} in HealthConfig cannot be less than 1ms"
            )));
        }
    }
    Ok(())
}

fn validate_resources(resources: &TaskResources) -> Result<()> {
    for cpus in [resources.limit_nano_cpus, resources.reserve_nano_cpus] {
        if cpus != 0 && cpus < NANO_CPUS_MIN {
            let value = cpus as f64 / 1e9;
            return Err(invalid_argument_error(format!("invalid cpu value {value}: Must be at least 0.001")));
        }
    }
    for memory in [resources.limit_memory_bytes, resources.reserve_memory_bytes] {
        if memory != 0 && memory < MEMORY_BYTES_MIN {
            return Err(invalid_argument_error(format!("invalid memory value {memory}: Must be at least 4MiB")));
        }
    }
    let reversed = |limit: i64, reserved: i64| limit > 0 && reserved > limit;
    if reversed(resources.limit_memory_bytes, resources.reserve_memory_bytes) {
        return Err(invalid_argument_error("memory reservation must not be larger than the memory limit"));
    }
    if resources.limit_pids < 0 || resources.reserve_generic.values().any(|count| *count < 0) {
        return Err(invalid_argument_error("resource values must not be negative"));
    }
    Ok(())
}

fn validate_update_config(config: Option<&UpdateConfig>) -> Result<()> {
    let ratio = config.map_or(0.0, |config| config.max_failure_ratio);
    if (0.0..=1.0).contains(&ratio) {
        return Ok(());
    }
    Err(invalid_argument_error("TaskSpec: update-maxfailureratio cannot be less than 0 or bigger than 1"))
}

fn validate_endpoint_spec(endpoint: &EndpointSpec) -> Result<()> {
    let mut published = std::collections::BTreeSet::new();
    for port in &endpoint.ports {
        if port.target_port == 0 {
            return Err(invalid_argument_error("EndpointSpec: a published port needs a target port"));
        }
        if endpoint.mode == EndpointMode::DnsRr && port.publish_mode == PublishMode::Ingress {
            return Err(invalid_argument_error(
                "EndpointSpec: port published with ingress mode can't be used with dnsrr mode",
            ));
        }
        if port.published_port != 0 && !published.insert((port.protocol, port.published_port)) {
            return Err(invalid_argument_error("EndpointSpec: duplicate published ports provided"));
        }
    }
    Ok(())
}

fn validate_session_affinity(spec: &ServiceSpec) -> Result<()> {
    match spec.labels.get(AFFINITY_LABEL) {
        Some(value) if value != AFFINITY_BY_ADDRESS => Err(invalid_argument_error(format!(
            "label {AFFINITY_LABEL}: \"{value}\" is not known, only {AFFINITY_BY_ADDRESS} is"
        ))),
        Some(_) if spec.endpoint.mode == EndpointMode::DnsRr => Err(invalid_argument_error(format!(
            "label {AFFINITY_LABEL}: clients choose a task themselves in dnsrr mode"
        ))),
        _ => Ok(()),
    }
}

/// Checks that a container spec's references to secrets and configs are well-formed, and that those secrets and configs
/// exist.
fn validate_secret_and_config_refs(store: &Store, container: &TaskContainerSpec) -> Result<()> {
    let secrets = container.secrets.iter();
    if secrets.clone().any(|reference| reference.secret_id.is_empty() || reference.secret_name.is_empty()) {
        return Err(invalid_argument_error("malformed secret reference"));
    }
    validate_file_targets(
        "secret",
        secrets.clone().map(|reference| (&reference.file, reference.secret_name.as_str())),
    )?;
    let configs = container.configs.iter();
    if configs.clone().any(|reference| reference.config_id.is_empty() || reference.config_name.is_empty()) {
        return Err(invalid_argument_error("malformed config reference"));
    }
    validate_file_targets(
        "config",
        configs.clone().map(|reference| (&reference.file, reference.config_name.as_str())),
    )?;
    let missing = secrets.clone().filter(|reference| store.secret(reference.secret_id.as_str()).is_none());
    reject_missing_references("secret", missing.map(|reference| reference.secret_name.clone()).collect())?;
    let missing = configs.filter(|reference| store.config(reference.config_id.as_str()).is_none());
    reject_missing_references("config", missing.map(|reference| reference.config_name.clone()).collect())
}

fn reject_missing_references(kind: &str, missing: Vec<String>) -> Result<()> {
    match missing.as_slice() {
        [] => Ok(()),
        [one] => Err(invalid_argument_error(format!("{kind} not found: {one}"))),
        many => Err(invalid_argument_error(format!("{kind}s not found: {}", many.join(", ")))),
    }
}

fn validate_file_targets<'a>(
    kind: &str,
    files: impl Iterator<Item = (&'a SecretOrConfigTarget, &'a str)>,
) -> Result<()> {
    let mut targets: BTreeMap<&str, &str> = BTreeMap::new();
    for (file, name) in files {
        if file.name.is_empty() {
            let text = format!("malformed file {kind} reference, invalid target file name provided");
            return Err(invalid_argument_error(text));
        }
        if let Some(other) = targets.insert(&file.name, name) {
            let text = format!("{kind} references '{other}' and '{name}' have a conflicting target: '{}'", file.name);
            return Err(invalid_argument_error(text));
        }
    }
    Ok(())
}
