//! Converts a service from the model to the API type. The conversion loses nothing, so a client that sends the spec
//! back does not change the service.

use super::event::update_state_name;
use super::privileges::from_security_options;
use super::service::{Service, ServiceStatus};
use super::service_omitted::remove_parts;
use super::{Empty, FromModel, to_nanos};
use skep_api_types::container::{Healthcheck, Ulimit};
use skep_api_types::meta::{Meta, Version};
use skep_api_types::mount::{Driver, Mount};
use skep_api_types::service::{
    self as shared, ConfigReference, ContainerSpec, DiscreteResource, DnsConfig, Endpoint, EndpointSpec, FileTarget,
    GenericResource, JobStatus, Limits, Mode, NetworkAttachment, Placement, Platform, PortConfig, Preference,
    Replicated, ReplicatedJob, Reservations, Resources, RestartPolicy, SecretReference, ServiceSpec, Spread, TaskSpec,
    UpdateConfig, UpdateStatus, VirtualIp,
};
use skep_model::host_access::GPU_RESOURCE;
use skep_model::schedule::SENT_AS_SERVICE;
use skep_model::service as model;
use skep_model::task::{Task, TaskState};
use std::time::Duration;

/// The default time between the stop signal and SIGKILL.
const STOP_GRACE_DEFAULT: Duration = Duration::from_secs(10);

impl Service {
    /// Converts a service to the API type. If `defaults` is set, unset spec fields show their defaults. `status` holds
    /// the task counts.
    pub(crate) fn of(service: &model::Service, defaults: bool, status: Option<ServiceStatus>) -> Self {
        let write = if defaults { spec_with_defaults } else { ServiceSpec::of };
        Self(shared::Service {
            id: service.id.to_string(),
            meta: Meta::of(&service.meta),
            spec: write(&service.spec),
            previous_spec: service.previous_spec.as_deref().map(write),
            endpoint: Endpoint::of(&service.endpoint),
            update_status: service.update_status.as_ref().map(UpdateStatus::of),
            status: status.map(|status| status.0),
            job_status: service
                .job_status
                .as_ref()
                .map(JobStatus::of)
                .filter(|_| !service.spec.left_out.contains(SENT_AS_SERVICE)),
            extensions: super::service_state::of(service),
        })
    }
}

/// Counts a service's running and desired tasks, as `service ls` shows them.
pub fn replicas<'a>(service: &model::Service, tasks: impl Iterator<Item = &'a Task>) -> (u64, u64) {
    let status = ServiceStatus::of(service, tasks);
    (status.running_tasks, status.desired_tasks)
}

impl ServiceStatus {
    /// Counts running, desired and completed tasks. `tasks` must all belong to `service`.
    pub(crate) fn of<'a>(service: &model::Service, tasks: impl Iterator<Item = &'a Task>) -> Self {
        let mut running_tasks = 0;
        let mut wanted = 0;
        let mut completed_tasks = 0;
        // Tasks from a job's earlier runs do not count.
        let iteration = service.job_status.as_ref().map(|status| status.iteration);
        for task in tasks.filter(|task| iteration.is_none() || task.job_iteration == iteration) {
            let complete = task.status.state == TaskState::Complete;
            running_tasks += u64::from(task.status.state == TaskState::Running);
            completed_tasks += u64::from(complete);
            let counts = task.desired_state == TaskState::Running
                || (task.desired_state == TaskState::Complete && !complete)
                || (iteration.is_some() && task.is_wanted());
            wanted += u64::from(counts);
        }
        let desired_tasks = match service.spec.mode {
            _ if service.schedule.is_some() => wanted,
            model::ServiceMode::Replicated { replicas } => replicas,
            model::ServiceMode::Global | model::ServiceMode::GlobalJob => wanted,
            model::ServiceMode::ReplicatedJob { max_concurrent, .. } => max_concurrent,
        };
        let job = service.spec.mode.is_job();
        Self(shared::ServiceStatus {
            running_tasks,
            desired_tasks,
            completed_tasks: if job { completed_tasks } else { 0 },
        })
    }
}

impl FromModel for JobStatus {
    type Model = model::JobStatus;

    fn of(status: &model::JobStatus) -> Self {
        Self { job_iteration: Version { index: status.iteration }, last_execution: status.last_execution.to_rfc3339() }
    }
}

impl FromModel for ServiceSpec {
    type Model = model::ServiceSpec;

    fn of(spec: &model::ServiceSpec) -> Self {
        let mut sent = spec_with_all_parts(spec);
        remove_parts(&mut sent, &spec.left_out);
        sent
    }
}

fn spec_with_all_parts(spec: &model::ServiceSpec) -> ServiceSpec {
    ServiceSpec {
        name: spec.name.clone(),
        labels: spec.labels.clone(),
        task_template: TaskSpec { runtime: "container".into(), ..TaskSpec::of(&spec.task) },
        mode: match spec.left_out.contains(SENT_AS_SERVICE) {
            true => Mode::of(&model::ServiceMode::Replicated { replicas: 0 }),
            false => Mode::of(&spec.mode),
        },
        update_config: spec.update.as_ref().map(UpdateConfig::of),
        rollback_config: spec.rollback.as_ref().map(UpdateConfig::of),
        networks: vec![],
        endpoint_spec: Some(EndpointSpec::of(&spec.endpoint)),
    }
}

fn spec_with_defaults(spec: &model::ServiceSpec) -> ServiceSpec {
    let mut with_all_parts = spec_with_all_parts(spec);
    insert_defaults(&mut with_all_parts);
    with_all_parts
}

fn insert_defaults(spec: &mut ServiceSpec) {
    let update = || Some(UpdateConfig::of(&model::UpdateConfig::default()));
    // Jobs have no update or rollback config.
    if spec.mode.replicated_job.is_none() && spec.mode.global_job.is_none() {
        spec.update_config = spec.update_config.take().or_else(update);
        spec.rollback_config = spec.rollback_config.take().or_else(update);
    }
    if let Some(container) = &mut spec.task_template.container_spec {
        container.stop_grace_period.get_or_insert_with(|| to_nanos(STOP_GRACE_DEFAULT));
    }
}

impl FromModel for Mode {
    type Model = model::ServiceMode;

    fn of(mode: &model::ServiceMode) -> Self {
        match *mode {
            model::ServiceMode::Replicated { replicas } => {
                Self { replicated: Some(Replicated { replicas: Some(replicas) }), ..Self::default() }
            }
            model::ServiceMode::Global => Self { global: Some(Empty), ..Self::default() },
            model::ServiceMode::ReplicatedJob { max_concurrent, total_completions } => {
                let job =
                    ReplicatedJob { max_concurrent: Some(max_concurrent), total_completions: Some(total_completions) };
                Self { replicated_job: Some(job), ..Self::default() }
            }
            model::ServiceMode::GlobalJob => Self { global_job: Some(Empty), ..Self::default() },
        }
    }
}

impl FromModel for UpdateConfig {
    type Model = model::UpdateConfig;

    fn of(config: &model::UpdateConfig) -> Self {
        let failure_action = match config.failure_action {
            model::FailureAction::Pause => "pause",
            model::FailureAction::Continue => "continue",
            model::FailureAction::Rollback => "rollback",
        };
        let order = match config.order {
            model::UpdateOrder::StopFirst => "stop-first",
            model::UpdateOrder::StartFirst => "start-first",
        };
        Self {
            parallelism: config.parallelism,
            delay: to_nanos(config.delay),
            failure_action: failure_action.into(),
            monitor: to_nanos(config.monitor),
            max_failure_ratio: config.max_failure_ratio,
            order: order.into(),
        }
    }
}

impl FromModel for UpdateStatus {
    type Model = model::UpdateStatus;

    fn of(status: &model::UpdateStatus) -> Self {
        let time = |at: skep_model::Timestamp| at.is_set().then(|| at.to_rfc3339());
        Self {
            state: update_state_name(status.state).into(),
            started_at: time(status.started_at),
            completed_at: time(status.completed_at),
            message: status.message.clone(),
        }
    }
}

impl FromModel for EndpointSpec {
    type Model = model::EndpointSpec;

    fn of(spec: &model::EndpointSpec) -> Self {
        let mode = match spec.mode {
            model::EndpointMode::Vip => "vip",
            model::EndpointMode::DnsRr => "dnsrr",
        };
        Self { mode: mode.into(), ports: spec.ports.iter().map(PortConfig::of).collect() }
    }
}

impl FromModel for PortConfig {
    type Model = model::PortConfig;

    fn of(port: &model::PortConfig) -> Self {
        let publish_mode = match port.publish_mode {
            model::PublishMode::Ingress => "ingress",
            model::PublishMode::Host => "host",
        };
        Self {
            name: port.name.clone(),
            protocol: port.protocol.as_str().into(),
            target_port: port.target_port.into(),
            published_port: port.published_port.into(),
            publish_mode: publish_mode.into(),
        }
    }
}

impl FromModel for Endpoint {
    type Model = model::ServiceEndpoint;

    fn of(endpoint: &model::ServiceEndpoint) -> Self {
        let allocated = !endpoint.ports.is_empty() || !endpoint.virtual_ips.is_empty();
        Self {
            spec: if allocated { EndpointSpec::of(&endpoint.spec) } else { EndpointSpec::default() },
            ports: endpoint.ports.iter().map(PortConfig::of).collect(),
            virtual_ips: endpoint
                .virtual_ips
                .iter()
                .map(|vip| VirtualIp { network_id: vip.network.to_string(), addr: vip.address.to_string() })
                .collect(),
        }
    }
}

impl FromModel for TaskSpec {
    type Model = model::TaskSpec;

    fn of(task: &model::TaskSpec) -> Self {
        Self {
            container_spec: Some(ContainerSpec::of(&task.container)),
            plugin_spec: None,
            network_attachment_spec: None,
            resources: Some(Resources::of(&task.resources)),
            restart_policy: Some(RestartPolicy::of(&task.restart)),
            placement: Some(Placement::of(&task.placement)),
            networks: task.networks.iter().map(NetworkAttachment::of).collect(),
            log_driver: task.log_driver.clone().map(|(name, options)| Driver { name, options }),
            force_update: task.force_update,
            runtime: String::new(),
        }
    }
}

impl FromModel for Resources {
    type Model = model::TaskResources;

    fn of(resources: &model::TaskResources) -> Self {
        // GPUs are reserved by a label.
        let generic =
            resources.reserve_generic.iter().filter(|(kind, _)| *kind != GPU_RESOURCE).map(|(kind, value)| {
                GenericResource {
                    named_resource_spec: None,
                    discrete_resource_spec: Some(DiscreteResource { kind: kind.clone(), value: *value }),
                }
            });
        Self {
            limits: Some(Limits {
                nano_cpus: resources.limit_nano_cpus,
                memory_bytes: resources.limit_memory_bytes,
                pids: resources.limit_pids,
            }),
            reservations: Some(Reservations {
                nano_cpus: resources.reserve_nano_cpus,
                memory_bytes: resources.reserve_memory_bytes,
                generic_resources: generic.collect(),
            }),
            swap_bytes: None,
            memory_swappiness: None,
        }
    }
}

impl FromModel for RestartPolicy {
    type Model = model::RestartConfig;

    fn of(restart: &model::RestartConfig) -> Self {
        let condition = match restart.condition {
            model::RestartCondition::Any => "any",
            model::RestartCondition::OnFailure => "on-failure",
            model::RestartCondition::None => "none",
        };
        Self {
            condition: condition.into(),
            delay: Some(to_nanos(restart.delay)),
            max_attempts: Some(restart.max_attempts),
            window: Some(to_nanos(restart.window)),
        }
    }
}

impl FromModel for Placement {
    type Model = model::Placement;

    fn of(placement: &model::Placement) -> Self {
        let spread = |label: &String| Preference { spread: Some(Spread { spread_descriptor: label.clone() }) };
        let platforms = placement.platforms.iter();
        Self {
            constraints: placement.constraints.clone(),
            preferences: placement.spread.iter().map(spread).collect(),
            max_replicas: placement.max_replicas_per_node,
            platforms: platforms.map(|p| Platform { architecture: p.architecture.clone(), os: p.os.clone() }).collect(),
        }
    }
}

impl FromModel for NetworkAttachment {
    type Model = model::NetworkAttachmentConfig;

    fn of(network: &model::NetworkAttachmentConfig) -> Self {
        Self {
            target: network.target.clone(),
            aliases: network.aliases.clone(),
            driver_opts: network.driver_opts.clone(),
        }
    }
}

impl FromModel for ContainerSpec {
    type Model = model::TaskContainer;

    fn of(container: &model::TaskContainer) -> Self {
        Self {
            image: container.image.clone(),
            labels: container.labels.clone(),
            command: container.command.clone(),
            args: container.args.clone(),
            hostname: container.hostname.clone(),
            env: container.env.clone(),
            dir: container.dir.clone(),
            user: container.user.clone(),
            groups: container.groups.clone(),
            privileges: from_security_options(&container.security_opt),
            init: container.init,
            stop_signal: container.stop_signal.clone(),
            tty: container.tty,
            open_stdin: container.open_stdin,
            read_only: container.read_only,
            mounts: container.mounts.iter().map(Mount::of).collect(),
            stop_grace_period: container.stop_grace_period.map(to_nanos),
            healthcheck: container.healthcheck.as_ref().map(Healthcheck::of),
            hosts: container.hosts.clone(),
            dns_config: Some(DnsConfig {
                nameservers: container.dns_nameservers.clone(),
                search: container.dns_search.clone(),
                options: container.dns_options.clone(),
            }),
            secrets: container.secrets.iter().map(SecretReference::of).collect(),
            configs: container.configs.iter().map(ConfigReference::of).collect(),
            isolation: "default".into(),
            sysctls: container.sysctls.clone(),
            capability_add: container.capability_add.clone(),
            capability_drop: container.capability_drop.clone(),
            ulimits: container.ulimits.iter().map(Ulimit::of).collect(),
            oom_score_adj: container.oom_score_adj,
        }
    }
}

impl FromModel for SecretReference {
    type Model = model::SecretReference;

    fn of(secret: &model::SecretReference) -> Self {
        Self {
            file: Some(FileTarget::of(&secret.file)),
            secret_id: secret.secret_id.to_string(),
            secret_name: secret.secret_name.clone(),
        }
    }
}

impl FromModel for ConfigReference {
    type Model = model::ConfigReference;

    fn of(config: &model::ConfigReference) -> Self {
        Self {
            file: Some(FileTarget::of(&config.file)),
            runtime: None,
            config_id: config.config_id.to_string(),
            config_name: config.config_name.clone(),
        }
    }
}

impl FromModel for FileTarget {
    type Model = model::FileTarget;

    fn of(file: &model::FileTarget) -> Self {
        Self { name: file.name.clone(), uid: file.uid.clone(), gid: file.gid.clone(), mode: file.mode }
    }
}

#[cfg(test)]
#[path = "service_tests.rs"]
pub(crate) mod tests;
