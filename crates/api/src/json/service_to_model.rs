//! Converts a service from the API type to the model. Unsupported fields are rejected by name.

use super::container_config::validate_env;
use super::host_config::{parse_swappiness, ulimit_to_model};
use super::privileges::to_security_options;
use super::service_omitted_fields::omitted_field_names;
use super::{IntoModel, duration_from_nanos, reject_unsupported_fields, unsupported_field_error};
use skep_api_types::container::Healthcheck;
use skep_api_types::mount::{Driver, Mount};
use skep_api_types::service::{
    ConfigReference, ContainerSpec, EndpointSpec, FileTarget, Mode, NetworkAttachment, Placement, PortConfig,
    Resources, RestartPolicy, SecretReference, ServiceSpec, TaskSpec, UpdateConfig,
};
use skep_model::node::Platform as ModelPlatform;
use skep_model::service as model;
use skep_model::stored::UnknownFields;
use skep_model::{Error, Result};
use std::collections::BTreeMap;
use std::time::Duration;

fn invalid_argument_error(text: &str) -> Error {
    Error::invalid(format!("rpc error: code = InvalidArgument desc = {text}"))
}

/// Converts nanoseconds in the task template to a duration, with Docker Swarm's error wording.
fn task_duration_from_nanos(what: &str, nanos: i64) -> Result<Duration> {
    duration_from_nanos(&format!("rpc error: code = InvalidArgument desc = TaskSpec: {what}"), nanos)
}

impl IntoModel for ServiceSpec {
    type Model = model::ServiceSpec;

    /// Converts to the model type.
    ///
    /// # Errors
    /// Reports the first malformed or unsupported field.
    fn into_model(self) -> Result<model::ServiceSpec> {
        let left_out = omitted_field_names(&self);
        let mut task = self.task_template;
        if task.networks.is_empty() {
            task.networks = self.networks;
        }
        Ok(model::ServiceSpec {
            name: self.name,
            labels: self.labels,
            task: task.into_model()?,
            mode: self.mode.into_model()?,
            update: self.update_config.map(|config| update_config_to_model(config, "update")).transpose()?,
            // A failed rollback cannot be rolled back itself, so it pauses whatever its failure action says.
            rollback: self.rollback_config.map(|config| update_config_to_model(config, "rollback")).transpose()?,
            endpoint: self.endpoint_spec.unwrap_or_default().into_model()?,
            left_out,
            followed_nodes: Default::default(),
            unknown: UnknownFields::NONE,
        })
    }
}

impl IntoModel for Mode {
    type Model = model::ServiceMode;

    fn into_model(self) -> Result<model::ServiceMode> {
        match (self.replicated, self.global, self.replicated_job, self.global_job) {
            (None, None, None, None) => Ok(model::ServiceMode::default()),
            (Some(mode), None, None, None) => {
                Ok(model::ServiceMode::Replicated { replicas: mode.replicas.unwrap_or(1) })
            }
            (None, Some(_), None, None) => Ok(model::ServiceMode::Global),
            (None, None, Some(job), None) => {
                let max_concurrent = job.max_concurrent.unwrap_or(1);
                let total_completions = job.total_completions.unwrap_or(max_concurrent);
                Ok(model::ServiceMode::ReplicatedJob { max_concurrent, total_completions })
            }
            (None, None, None, Some(_)) => Ok(model::ServiceMode::GlobalJob),
            _ => Err(Error::invalid("must specify only one service mode")),
        }
    }
}

fn update_config_to_model(config: UpdateConfig, what: &str) -> Result<model::UpdateConfig> {
    let failure_action = match config.failure_action.as_str() {
        "" | "pause" => model::FailureAction::Pause,
        "continue" => model::FailureAction::Continue,
        "rollback" => model::FailureAction::Rollback,
        other => return Err(Error::invalid(format!("unrecognized {what} failure action {other}"))),
    };
    let order = match config.order.as_str() {
        "" | "stop-first" => model::UpdateOrder::StopFirst,
        "start-first" => model::UpdateOrder::StartFirst,
        other => return Err(Error::invalid(format!("unrecognized {what} order {other}"))),
    };
    // This also rejects NaN.
    if !(0.0..=1.0).contains(&config.max_failure_ratio) {
        let text = format!("TaskSpec: {what}-maxfailureratio cannot be less than 0 or bigger than 1");
        return Err(invalid_argument_error(&text));
    }
    let monitor = task_duration_from_nanos(&format!("{what}-monitor"), config.monitor)?;
    Ok(model::UpdateConfig {
        parallelism: config.parallelism,
        delay: task_duration_from_nanos(&format!("{what}-delay"), config.delay)?,
        failure_action,
        monitor: if monitor.is_zero() { model::UpdateConfig::default().monitor } else { monitor },
        max_failure_ratio: config.max_failure_ratio,
        order,
        unknown: UnknownFields::NONE,
    })
}

impl IntoModel for EndpointSpec {
    type Model = model::EndpointSpec;

    fn into_model(self) -> Result<model::EndpointSpec> {
        let mode = match self.mode.as_str() {
            "" | "vip" => model::EndpointMode::Vip,
            "dnsrr" => model::EndpointMode::DnsRr,
            other => return Err(Error::invalid(format!("invalid ResolutionMode: {other:?}"))),
        };
        let ports = self.ports.into_iter().map(PortConfig::into_model).collect::<Result<_>>()?;
        Ok(model::EndpointSpec { mode, ports, unknown: UnknownFields::NONE })
    }
}

impl IntoModel for PortConfig {
    type Model = model::PortConfig;

    fn into_model(self) -> Result<model::PortConfig> {
        let port = |number: u32| {
            u16::try_from(number).map_err(|_| Error::invalid(format!("invalid port {number}: 65535 is the largest")))
        };
        let publish_mode = match self.publish_mode.as_str() {
            "" | "ingress" | Self::LOOPBACK => model::PublishMode::Ingress,
            "host" | Self::HOST_LOOPBACK => model::PublishMode::Host,
            other => return Err(Error::invalid(format!("invalid PublishMode: {other:?}"))),
        };
        Ok(model::PortConfig {
            is_loopback: self.is_loopback(),
            name: self.name,
            protocol: self.protocol.parse()?,
            target_port: port(self.target_port)?,
            published_port: port(self.published_port)?,
            publish_mode,
            unknown: UnknownFields::NONE,
        })
    }
}

impl IntoModel for TaskSpec {
    type Model = model::TaskSpec;

    fn into_model(self) -> Result<model::TaskSpec> {
        reject_unsupported_fields(&[
            ("PluginSpec", self.plugin_spec.is_some()),
            ("NetworkAttachmentSpec", self.network_attachment_spec.is_some()),
        ])?;
        if !matches!(self.runtime.as_str(), "" | "container") {
            return Err(unsupported_field_error(&format!("runtime {:?}", self.runtime)));
        }
        let Some(container) = self.container_spec else {
            return Err(Error::invalid("rpc error: code = InvalidArgument desc = TaskSpec: missing runtime"));
        };
        Ok(model::TaskSpec {
            container: container.into_model()?,
            resources: self.resources.unwrap_or_default().into_model()?,
            restart: self.restart_policy.unwrap_or_default().into_model()?,
            placement: self.placement.unwrap_or_default().into_model()?,
            networks: self.networks.into_iter().map(network_attachment_to_model).collect(),
            // Options without a driver name apply to the default driver.
            log_driver: self.log_driver.filter(|driver| *driver != Driver::default()).map(|d| (d.name, d.options)),
            force_update: self.force_update,
            unknown: UnknownFields::NONE,
        })
    }
}

impl IntoModel for Resources {
    type Model = model::TaskResources;

    fn into_model(self) -> Result<model::TaskResources> {
        let limits = self.limits.unwrap_or_default();
        let reservations = self.reservations.unwrap_or_default();
        let swap_bytes = match self.swap_bytes {
            Some(..=-2) => return Err(invalid_argument_error("SwapBytes must be -1 for no limit, or a size")),
            // Some clients send 0 for a field that is not set.
            Some(0) if limits.memory_bytes == 0 => None,
            Some(_) if limits.memory_bytes == 0 => {
                return Err(invalid_argument_error("SwapBytes needs a memory limit"));
            }
            swap_bytes => swap_bytes,
        };
        let mut reserve_generic = BTreeMap::new();
        for resource in reservations.generic_resources {
            if resource.named_resource_spec.is_some() {
                return Err(invalid_argument_error("only discrete generic resources can be reserved"));
            }
            let discrete = resource.discrete_resource_spec.unwrap_or_default();
            if discrete.kind.is_empty() || discrete.value < 0 {
                return Err(invalid_argument_error("a generic resource needs a kind and a count"));
            }
            if reserve_generic.insert(discrete.kind.clone(), discrete.value).is_some() {
                return Err(invalid_argument_error(&format!("generic resource {} is reserved twice", discrete.kind)));
            }
        }
        Ok(model::TaskResources {
            limit_nano_cpus: limits.nano_cpus,
            limit_memory_bytes: limits.memory_bytes,
            limit_pids: limits.pids,
            swap_bytes,
            memory_swappiness: parse_swappiness(self.memory_swappiness)?,
            reserve_nano_cpus: reservations.nano_cpus,
            reserve_memory_bytes: reservations.memory_bytes,
            reserve_generic,
            unknown: UnknownFields::NONE,
        })
    }
}

impl IntoModel for RestartPolicy {
    type Model = model::RestartConfig;

    fn into_model(self) -> Result<model::RestartConfig> {
        let condition = match self.condition.as_str() {
            "" | "any" => model::RestartCondition::Any,
            "on-failure" => model::RestartCondition::OnFailure,
            "none" => model::RestartCondition::None,
            other => return Err(Error::invalid(format!("invalid RestartCondition: {other:?}"))),
        };
        let default = model::RestartConfig::default();
        let or = |what: &str, nanos: Option<i64>, default: Duration| match nanos {
            None => Ok(default),
            Some(nanos) => task_duration_from_nanos(what, nanos),
        };
        Ok(model::RestartConfig {
            condition,
            delay: or("restart-delay", self.delay, default.delay)?,
            max_attempts: self.max_attempts.unwrap_or(default.max_attempts),
            window: or("restart-window", self.window, default.window)?,
            unknown: UnknownFields::NONE,
        })
    }
}

impl IntoModel for Placement {
    type Model = model::Placement;

    fn into_model(self) -> Result<model::Placement> {
        let mut spread = Vec::new();
        for preference in self.preferences {
            match preference.spread {
                Some(by) if !by.spread_descriptor.is_empty() => spread.push(by.spread_descriptor),
                _ => return Err(Error::invalid("invalid placement preference: only spread over a label is known")),
            }
        }
        let platforms = self.platforms.into_iter();
        Ok(model::Placement {
            constraints: self.constraints,
            spread,
            max_replicas_per_node: self.max_replicas,
            platforms: platforms
                .map(|p| ModelPlatform { architecture: p.architecture, os: p.os, unknown: UnknownFields::NONE })
                .collect(),
            unknown: UnknownFields::NONE,
        })
    }
}

fn network_attachment_to_model(attachment: NetworkAttachment) -> model::NetworkAttachmentConfig {
    model::NetworkAttachmentConfig {
        target: attachment.target,
        aliases: attachment.aliases,
        driver_opts: attachment.driver_opts,
        unknown: UnknownFields::NONE,
    }
}

impl IntoModel for ContainerSpec {
    type Model = model::TaskContainerSpec;

    fn into_model(self) -> Result<model::TaskContainerSpec> {
        let security_opt = to_security_options(self.privileges.unwrap_or_default())?;
        if !matches!(self.isolation.as_str(), "" | "default") {
            return Err(Error::invalid(format!("invalid isolation mode: {}", self.isolation)));
        }
        validate_env(&self.env)?;
        let grace = self.stop_grace_period.map(|nanos| duration_from_nanos("StopGracePeriod", nanos)).transpose()?;
        let dns = self.dns_config.unwrap_or_default();
        Ok(model::TaskContainerSpec {
            image: self.image,
            labels: self.labels,
            command: self.command,
            args: self.args,
            hostname: self.hostname,
            env: self.env,
            dir: self.dir,
            user: self.user,
            groups: self.groups,
            init: self.init,
            stop_signal: self.stop_signal,
            stop_grace_period: grace,
            tty: self.tty,
            open_stdin: self.open_stdin,
            read_only: self.read_only,
            mounts: self.mounts.into_iter().map(Mount::into_model).collect::<Result<_>>()?,
            healthcheck: self.healthcheck.map(Healthcheck::into_model).transpose()?,
            hosts: self.hosts,
            dns_nameservers: dns.nameservers,
            dns_search: dns.search,
            dns_options: dns.options,
            secrets: self.secrets.into_iter().map(SecretReference::into_model).collect::<Result<_>>()?,
            configs: self.configs.into_iter().map(ConfigReference::into_model).collect::<Result<_>>()?,
            sysctls: self.sysctls,
            capability_add: self.capability_add,
            capability_drop: self.capability_drop,
            ulimits: self.ulimits.into_iter().map(ulimit_to_model).collect(),
            oom_score_adj: self.oom_score_adj,
            security_opt,
            // Sent separately, in a request header.
            pull_auth: model::PullCredentials::default(),
            // The managers derive both.
            image_pin: None,
            host_access: Default::default(),
            unknown: UnknownFields::NONE,
        })
    }
}

impl IntoModel for SecretReference {
    type Model = model::SecretReference;

    fn into_model(self) -> Result<model::SecretReference> {
        let Some(file) = self.file else {
            return Err(Error::invalid(format!(
                "invalid secret reference {:?}: a file target is needed",
                self.secret_name
            )));
        };
        Ok(model::SecretReference {
            secret_id: self.secret_id.into(),
            secret_name: self.secret_name,
            file: file_target_to_model(file),
            unknown: UnknownFields::NONE,
        })
    }
}

impl IntoModel for ConfigReference {
    type Model = model::ConfigReference;

    fn into_model(self) -> Result<model::ConfigReference> {
        reject_unsupported_fields(&[("a config as runtime target", self.runtime.is_some())])?;
        let Some(file) = self.file else {
            return Err(Error::invalid(format!(
                "invalid config reference {:?}: a file target is needed",
                self.config_name
            )));
        };
        Ok(model::ConfigReference {
            config_id: self.config_id.into(),
            config_name: self.config_name,
            file: file_target_to_model(file),
            unknown: UnknownFields::NONE,
        })
    }
}

fn file_target_to_model(file: FileTarget) -> model::SecretOrConfigTarget {
    model::SecretOrConfigTarget {
        name: file.name,
        uid: file.uid,
        gid: file.gid,
        mode: file.mode,
        unknown: UnknownFields::NONE,
    }
}
