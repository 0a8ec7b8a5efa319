//! Converts a service from the model to the API type. The conversion loses nothing, so a client that sends the spec
//! back does not change the service.

use super::event::format_update_state;
use super::privileges::from_security_options;
use super::service::{Service, ServiceStatus};
use super::service_omitted_fields::remove_spec_fields;
use super::{EmptyJsonObject, FromModel, duration_to_nanos};
use skep_api_types::container::{Healthcheck, Ulimit};
use skep_api_types::mount::{Driver, Mount};
use skep_api_types::object_metadata::{Meta, Version};
use skep_api_types::service::{
    self as shared, ConfigReference, ContainerSpec, DiscreteResource, DnsConfig, Endpoint, EndpointSpec, FileTarget,
    GenericResource, JobStatus, Limits, Mode, NetworkAttachment, Placement, PlacementPreference, Platform, PortConfig,
    Replicated, ReplicatedJob, Reservations, Resources, RestartPolicy, SecretReference, ServiceSpec, Spread, TaskSpec,
    UpdateConfig, UpdateStatus, VirtualIp,
};
use skep_manager::ControlApi;
use skep_model::host_privileges::GPU_RESOURCE;
use skep_model::job_schedule::SENT_AS_SERVICE;
use skep_model::rollback::{CONSTRAINTS, returns_to_earlier_node};
use skep_model::service as model;
use skep_model::task::{Task, TaskState};
use std::collections::BTreeMap;
use std::time::Duration;

/// The default time between the stop signal and SIGKILL.
const STOP_GRACE_DEFAULT: Duration = Duration::from_secs(10);

impl Service {
    /// Converts a service to the API type. If `defaults` is set, unset spec fields show their defaults. `status` holds
    /// the task counts.
    pub(crate) fn from_model(service: &model::Service, defaults: bool, status: Option<ServiceStatus>) -> Self {
        let is_update_waiting = service.waiting_update().is_some();
        let service = &*service.as_requested();
        let write = if defaults { spec_with_defaults } else { ServiceSpec::from_model };
        Self(shared::Service {
            id: service.id.to_string(),
            meta: Meta::from_model(&service.meta),
            spec: write(&service.spec),
            previous_spec: service.previous_spec.as_deref().map(write),
            endpoint: Endpoint::from_model(&service.endpoint),
            update_status: service.update_status.as_ref().map(UpdateStatus::from_model),
            status: status.map(|status| status.0),
            job_status: service
                .job_status
                .as_ref()
                .map(JobStatus::from_model)
                .filter(|_| !service.spec.left_out.contains(SENT_AS_SERVICE)),
            extensions: super::service_skep_extensions::build_service_extensions(service, is_update_waiting),
        })
    }

    /// Adds what the swarm records outside the service, because it must outlast the service's removal.
    pub(crate) fn with_bind_mount_nodes(mut self, control: &ControlApi, service: &model::Service) -> Self {
        let nodes = control.bind_mount_nodes(&service.spec);
        if nodes.is_empty() {
            return self;
        }
        let extensions = self.0.extensions.get_or_insert_default();
        extensions.bind_mount_nodes = nodes;
        let present = &service.spec;
        let has_moved = service.previous_spec.as_deref().is_some_and(|previous| {
            let earlier = &previous.task.placement.constraints;
            returns_to_earlier_node(earlier, &present.labels, &present.task.placement.constraints)
        });
        extensions.rollback_undoes_move =
            has_moved.then(|| !control.settings_kept_by_rollback(service).contains(&CONSTRAINTS));
        self
    }
}

/// Counts a service's running and desired tasks, as `service ls` shows them.
pub fn count_running_and_desired(control: &ControlApi, service: &model::Service) -> (u64, u64) {
    let status = ServiceStatus::of_service(control, service);
    (status.running_tasks, status.desired_tasks)
}

impl ServiceStatus {
    /// Counts the running, desired and completed tasks of `service` in this manager's store.
    pub(crate) fn of_service(control: &ControlApi, service: &model::Service) -> Self {
        let tasks = control.tasks_of_service(&service.id);
        Self::from_tasks(service, tasks.iter().map(|task| &**task), |task| control.is_node_down(&task.node_id))
    }

    /// Counts running, desired and completed tasks. `tasks` must all belong to `service`. A task on a node that is down
    /// keeps the state that the node last reported, but serves no request, so it does not count as running. Nor
    /// does a frozen one.
    pub(super) fn from_tasks<'a>(
        service: &model::Service,
        tasks: impl Iterator<Item = &'a Task>,
        is_on_down_node: impl Fn(&Task) -> bool,
    ) -> Self {
        let mut running_tasks = 0;
        let mut wanted = 0;
        let mut completed_tasks = 0;
        let mut newest_of_slot: BTreeMap<u64, &Task> = BTreeMap::new();
        let may_end = service.spec.task.restart.condition != model::RestartCondition::Any
            && matches!(service.spec.mode, model::ServiceMode::Replicated { .. });
        // Tasks from a job's earlier runs do not count.
        let iteration = service.job_status.as_ref().map(|status| status.iteration);
        for task in tasks.filter(|task| iteration.is_none() || task.job_iteration == iteration) {
            let complete = task.status.state == TaskState::Complete;
            let is_running = task.status.state == TaskState::Running && !task.status.is_frozen();
            running_tasks += u64::from(is_running && !is_on_down_node(task));
            completed_tasks += u64::from(complete);
            let counts = task.planned_state() == TaskState::Running
                || (task.planned_state() == TaskState::Complete && !complete)
                || (iteration.is_some() && task.is_active());
            wanted += u64::from(counts);
            if may_end && newest_of_slot.get(&task.slot).is_none_or(|other| other.created_index < task.created_index) {
                newest_of_slot.insert(task.slot, task);
            }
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
            finished_replicas: newest_of_slot.values().filter(|task| task.status.state == TaskState::Complete).count()
                as u64,
        })
    }
}

impl FromModel for JobStatus {
    type Model = model::JobStatus;

    fn from_model(status: &model::JobStatus) -> Self {
        Self { job_iteration: Version { index: status.iteration }, last_execution: status.last_execution.to_rfc3339() }
    }
}

impl FromModel for ServiceSpec {
    type Model = model::ServiceSpec;

    fn from_model(spec: &model::ServiceSpec) -> Self {
        let mut sent = to_full_api_service_spec(spec);
        remove_spec_fields(&mut sent, &spec.left_out);
        sent
    }
}

fn to_full_api_service_spec(spec: &model::ServiceSpec) -> ServiceSpec {
    ServiceSpec {
        name: spec.name.clone(),
        labels: spec.labels.clone(),
        task_template: TaskSpec { runtime: "container".into(), ..TaskSpec::from_model(&spec.task) },
        mode: match spec.left_out.contains(SENT_AS_SERVICE) {
            true => Mode::from_model(&model::ServiceMode::Replicated { replicas: 0 }),
            false => Mode::from_model(&spec.mode),
        },
        update_config: spec.update.as_ref().map(UpdateConfig::from_model),
        rollback_config: spec.rollback.as_ref().map(UpdateConfig::from_model),
        networks: vec![],
        endpoint_spec: Some(EndpointSpec::from_model(&spec.endpoint)),
    }
}

fn spec_with_defaults(spec: &model::ServiceSpec) -> ServiceSpec {
    let mut with_all_parts = to_full_api_service_spec(spec);
    insert_defaults(&mut with_all_parts);
    with_all_parts
}

fn insert_defaults(spec: &mut ServiceSpec) {
    let update = || Some(UpdateConfig::from_model(&model::UpdateConfig::default()));
    // Jobs have no update or rollback config.
    if spec.mode.replicated_job.is_none() && spec.mode.global_job.is_none() {
        spec.update_config = spec.update_config.take().or_else(update);
        spec.rollback_config = spec.rollback_config.take().or_else(update);
    }
    if let Some(container) = &mut spec.task_template.container_spec {
        container.stop_grace_period.get_or_insert_with(|| duration_to_nanos(STOP_GRACE_DEFAULT));
    }
}

impl FromModel for Mode {
    type Model = model::ServiceMode;

    fn from_model(mode: &model::ServiceMode) -> Self {
        match *mode {
            model::ServiceMode::Replicated { replicas } => {
                Self { replicated: Some(Replicated { replicas: Some(replicas) }), ..Self::default() }
            }
            model::ServiceMode::Global => Self { global: Some(EmptyJsonObject), ..Self::default() },
            model::ServiceMode::ReplicatedJob { max_concurrent, total_completions } => {
                let job =
                    ReplicatedJob { max_concurrent: Some(max_concurrent), total_completions: Some(total_completions) };
                Self { replicated_job: Some(job), ..Self::default() }
            }
            model::ServiceMode::GlobalJob => Self { global_job: Some(EmptyJsonObject), ..Self::default() },
        }
    }
}

impl FromModel for UpdateConfig {
    type Model = model::UpdateConfig;

    fn from_model(config: &model::UpdateConfig) -> Self {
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
            delay: duration_to_nanos(config.delay),
            failure_action: failure_action.into(),
            monitor: duration_to_nanos(config.monitor),
            max_failure_ratio: config.max_failure_ratio,
            order: order.into(),
        }
    }
}

impl FromModel for UpdateStatus {
    type Model = model::UpdateStatus;

    fn from_model(status: &model::UpdateStatus) -> Self {
        let time = |at: skep_model::Timestamp| at.is_set().then(|| at.to_rfc3339());
        Self {
            state: format_update_state(status.state).into(),
            started_at: time(status.started_at),
            completed_at: time(status.completed_at),
            message: status.message.clone(),
        }
    }
}

impl FromModel for EndpointSpec {
    type Model = model::EndpointSpec;

    fn from_model(spec: &model::EndpointSpec) -> Self {
        let mode = match spec.mode {
            model::EndpointMode::Vip => "vip",
            model::EndpointMode::DnsRr => "dnsrr",
        };
        Self { mode: mode.into(), ports: spec.ports.iter().map(PortConfig::from_model).collect() }
    }
}

impl FromModel for PortConfig {
    type Model = model::PortConfig;

    fn from_model(port: &model::PortConfig) -> Self {
        let publish_mode = match port.publish_mode {
            model::PublishMode::Ingress if port.is_loopback => Self::LOOPBACK,
            model::PublishMode::Host if port.is_loopback => Self::HOST_LOOPBACK,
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

    fn from_model(endpoint: &model::ServiceEndpoint) -> Self {
        let allocated = !endpoint.ports.is_empty() || !endpoint.virtual_ips.is_empty();
        Self {
            spec: if allocated { EndpointSpec::from_model(&endpoint.spec) } else { EndpointSpec::default() },
            ports: endpoint.ports.iter().map(PortConfig::from_model).collect(),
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

    fn from_model(task: &model::TaskSpec) -> Self {
        Self {
            container_spec: Some(ContainerSpec::from_model(&task.container)),
            plugin_spec: None,
            network_attachment_spec: None,
            resources: Some(Resources::from_model(&task.resources)),
            restart_policy: Some(RestartPolicy::from_model(&task.restart)),
            placement: Some(Placement::from_model(&task.placement)),
            networks: task.networks.iter().map(NetworkAttachment::from_model).collect(),
            log_driver: task.log_driver.clone().map(|(name, options)| Driver { name, options }),
            force_update: task.force_update,
            runtime: String::new(),
        }
    }
}

impl FromModel for Resources {
    type Model = model::TaskResources;

    fn from_model(resources: &model::TaskResources) -> Self {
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
            swap_bytes: resources.swap_bytes,
            memory_swappiness: resources.memory_swappiness.map(i64::from),
        }
    }
}

impl FromModel for RestartPolicy {
    type Model = model::RestartConfig;

    fn from_model(restart: &model::RestartConfig) -> Self {
        let condition = match restart.condition {
            model::RestartCondition::Any => "any",
            model::RestartCondition::OnFailure => "on-failure",
            model::RestartCondition::None => "none",
        };
        Self {
            condition: condition.into(),
            delay: Some(duration_to_nanos(restart.delay)),
            max_attempts: Some(restart.max_attempts),
            window: Some(duration_to_nanos(restart.window)),
        }
    }
}

impl FromModel for Placement {
    type Model = model::Placement;

    fn from_model(placement: &model::Placement) -> Self {
        let spread = |label: &String| PlacementPreference { spread: Some(Spread { spread_descriptor: label.clone() }) };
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

    fn from_model(network: &model::NetworkAttachmentConfig) -> Self {
        Self {
            target: network.target.clone(),
            aliases: network.aliases.clone(),
            driver_opts: network.driver_opts.clone(),
        }
    }
}

impl FromModel for ContainerSpec {
    type Model = model::TaskContainerSpec;

    fn from_model(container: &model::TaskContainerSpec) -> Self {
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
            mounts: container.mounts.iter().map(Mount::from_model).collect(),
            stop_grace_period: container.stop_grace_period.map(duration_to_nanos),
            healthcheck: container.healthcheck.as_ref().map(Healthcheck::from_model),
            hosts: container.hosts.clone(),
            dns_config: Some(DnsConfig {
                nameservers: container.dns_nameservers.clone(),
                search: container.dns_search.clone(),
                options: container.dns_options.clone(),
            }),
            secrets: container.secrets.iter().map(SecretReference::from_model).collect(),
            configs: container.configs.iter().map(ConfigReference::from_model).collect(),
            isolation: "default".into(),
            sysctls: container.sysctls.clone(),
            capability_add: container.capability_add.clone(),
            capability_drop: container.capability_drop.clone(),
            ulimits: container.ulimits.iter().map(Ulimit::from_model).collect(),
            oom_score_adj: container.oom_score_adj,
        }
    }
}

impl FromModel for SecretReference {
    type Model = model::SecretReference;

    fn from_model(secret: &model::SecretReference) -> Self {
        Self {
            file: Some(FileTarget::from_model(&secret.file)),
            secret_id: secret.secret_id.to_string(),
            secret_name: secret.secret_name.clone(),
        }
    }
}

impl FromModel for ConfigReference {
    type Model = model::ConfigReference;

    fn from_model(config: &model::ConfigReference) -> Self {
        Self {
            file: Some(FileTarget::from_model(&config.file)),
            runtime: None,
            config_id: config.config_id.to_string(),
            config_name: config.config_name.clone(),
        }
    }
}

impl FromModel for FileTarget {
    type Model = model::SecretOrConfigTarget;

    fn from_model(file: &model::SecretOrConfigTarget) -> Self {
        Self { name: file.name.clone(), uid: file.uid.clone(), gid: file.gid.clone(), mode: file.mode }
    }
}

#[cfg(test)]
#[path = "service_tests.rs"]
pub(crate) mod tests;
