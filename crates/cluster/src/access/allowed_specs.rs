//! The settings of services and networks that the role `deploy` may use.
//!
//! Each struct is taken apart without `..`, so that a new field does not compile until it is allowed or checked here.

use super::allowed_labels::{check_labels, check_references};
use super::generated_names::{has_stack_prefix, stack_of_service};
use super::names::{
    NewClaims, choose_owner, is_lent, require_name_in_stack, require_prepared, require_usable_image,
    require_usable_replica_volumes, require_usable_volume,
};
use crate::labels::lookup::{STACK_LABEL, non_empty_label, stack_of};
use crate::labels::service::parse_host_privileges;
use crate::store::Store;
use skep_model::access::{Grant, includes_stack, is_stack_name};
use skep_model::cluster::ObjectMeta;
use skep_model::container::{Mount, MountKind, Ulimit};
use skep_model::host_privileges::{HostPrivileges, is_default_capability, is_restricting_option};
use skep_model::network::NetworkSpec;
use skep_model::project_paths::{PATH_LABEL_PREFIX, PER_REPLICA_SUFFIX};
use skep_model::service::{
    ClusterNetwork, NetworkAttachmentConfig, PortConfig, Service, ServiceSpec, TaskContainerSpec, TaskSpec,
};
use skep_model::task::ONE_OFF_LABEL;
use skep_model::{Error, Result};
use skep_settings::PREFIX;
use skep_settings::variables::PIN_PREFIX;
use std::collections::{BTreeMap, BTreeSet};

const ULIMITS: [&str; 3] = ["nofile", "nproc", "stack"];
const LOG_DRIVERS: [&str; 4] = ["", "json-file", "local", "none"];
const LOG_OPTIONS: [&str; 4] = ["compress", "max-file", "max-size", "tag"];
const TMPFS_FLAGS: [&str; 7] = ["exec", "noatime", "nodev", "noexec", "nosuid", "ro", "rw"];
const TMPFS_NUMBERS: [&str; 5] = ["gid", "mode", "nr_inodes", "size", "uid"];

/// Checks that an identity may create a service with `spec`, or update the service `present` to it.
///
/// # Errors
/// The first setting that is not allowed.
pub fn require_allowed_service(
    store: &Store,
    grant: &Grant,
    spec: &ServiceSpec,
    present: Option<&Service>,
) -> Result<()> {
    check_service(store, grant, spec, present, &mut NewClaims::default()).map(drop)
}

/// Like [`require_allowed_service`], but also adds the claims that the service needs, and returns its owner.
pub(super) fn check_service(
    store: &Store,
    grant: &Grant,
    spec: &ServiceSpec,
    present: Option<&Service>,
    claims: &mut NewClaims,
) -> Result<String> {
    let refusal = |reason| Error::forbidden(format!("{} may not deploy service {}: {reason}", grant.id, spec.name));
    let owner = match present {
        Some(present) => {
            require_allowed_task(store, grant, present, &present.spec.task)?;
            present.meta.owner.clone()
        }
        None => choose_owner(store, grant, "service", &spec.name, &spec.labels).map_err(refusal)?,
    };
    let mut earlier = Vec::new();
    if let Some(present) = present {
        earlier.push(&present.spec);
        earlier.extend(present.previous_spec.as_deref().filter(|_| present.is_previous_replaced_by_identity));
    }
    let checker = SpecChecker { store, grant, owner: &owner, present };
    checker.check_service(spec, &earlier, claims).map_err(refusal)?;
    check_references(store, grant, spec, present, &earlier).map_err(refusal)?;
    Ok(owner)
}

/// Checks that the settings of `spec`, which an identity of these `stacks` has once written, name nothing of others now.
///
/// # Errors
/// The first setting that does.
pub fn require_own_references(store: &Store, stacks: &BTreeSet<String>, spec: &ServiceSpec) -> Result<()> {
    let author = Grant { stacks: stacks.clone(), ..Grant::default() };
    let present = store.service_by_name(&spec.name).map(|present| &**present);
    let earlier =
        Vec::from_iter(present.into_iter().flat_map(|it| [Some(&it.spec), it.previous_spec.as_deref()]).flatten());
    check_references(store, &author, spec, present, &earlier).map_err(|reason| {
        Error::forbidden(format!("service {} was written by a limited identity, and {reason}", spec.name))
    })
}

/// Checks that an identity could itself have deployed `task` for `service`. Otherwise running a command in it, or
/// changing its image, would give the identity what an administrator has given the service.
///
/// # Errors
/// The service is another stack's, or has a setting that is not allowed.
pub fn require_allowed_task(store: &Store, grant: &Grant, service: &Service, task: &TaskSpec) -> Result<()> {
    let checker = SpecChecker { store, grant, owner: &service.meta.owner, present: Some(service) };
    let checked = match grant.has_stack(checker.owner) {
        true => checker.check_task(task, &mut NewClaims::default()),
        false => Err("it is not in one of its stacks".into()),
    };
    checked.map_err(|reason| {
        let name = &service.spec.name;
        Error::forbidden(format!(
            "{} may neither update service {name} nor run commands in it, so leave that to an administrator: {reason}",
            grant.id
        ))
    })
}

/// Checks that an identity may create a network, and returns the network's owner.
///
/// # Errors
/// The first setting that is not allowed.
pub fn require_allowed_network(store: &Store, grant: &Grant, spec: &NetworkSpec) -> Result<String> {
    let NetworkSpec {
        name,
        labels,
        driver,
        options,
        ingress,
        config_only,
        config_from,
        ipam_options,
        ipam,
        internal: _,
        attachable: _,
        enable_ipv6: _,
        disable_ipv4: _,
        ipam_driver: _,
        unknown: _,
    } = spec;
    let checked = refuse_first(&[
        (driver != "overlay", "a driver other than overlay"),
        (options.keys().any(|key| key != "encrypted"), "a driver option other than encrypted"),
        (*ingress, "an ingress network"),
        (*config_only || !config_from.is_empty(), "a shared configuration"),
        (!ipam_options.is_empty() || ipam.iter().any(|config| config.subnet.is_some()), "a subnet"),
    ]);
    let owner = checked.and_then(|()| choose_owner(store, grant, "network", name, labels));
    owner.map_err(|reason| Error::forbidden(format!("{} may not create network {name}: {reason}", grant.id)))
}

fn refuse_first(settings: &[(bool, &str)]) -> Result<(), String> {
    match settings.iter().find(|(is_used, _)| *is_used) {
        Some((_, setting)) => Err(format!("only an administrator may use {setting}")),
        None => Ok(()),
    }
}

struct SpecChecker<'a> {
    store: &'a Store,
    grant: &'a Grant,
    owner: &'a str,
    present: Option<&'a Service>,
}

impl SpecChecker<'_> {
    fn check_service(
        &self,
        spec: &ServiceSpec,
        earlier: &[&ServiceSpec],
        claims: &mut NewClaims,
    ) -> Result<(), String> {
        let ServiceSpec {
            labels,
            task,
            endpoint,
            name: _,
            mode: _,
            update: _,
            rollback: _,
            left_out: _,
            // It is derived from a label.
            followed_nodes: _,
            unknown: _,
        } = spec;
        // Clients find the services of a stack by this label.
        let has_same_label =
            earlier.first().is_some_and(|present| present.labels.get(STACK_LABEL) == labels.get(STACK_LABEL));
        if !has_same_label && non_empty_label(labels, STACK_LABEL).is_some_and(|_| labels[STACK_LABEL] != self.owner) {
            return Err(format!("its label {STACK_LABEL} must be {}", self.owner));
        }
        // The label is what makes the managers check the seal.
        if self.store.fork(self.owner).is_some() && non_empty_label(labels, STACK_LABEL) != Some(self.owner) {
            return Err(format!("in a fork, it needs the label {STACK_LABEL}={}", self.owner));
        }
        check_labels(self.store, self.grant, labels, earlier)?;
        check_privileges(&parse_host_privileges(labels)?)?;
        let is_kept = |port: &PortConfig| earlier.iter().any(|spec| spec.endpoint.ports.contains(port));
        match endpoint.ports.iter().find(|port| !self.grant.may_publish(port.published_port) && !is_kept(port)) {
            Some(PortConfig { published_port: 0, target_port, .. }) => {
                Err(format!("publish port {target_port} on a port that is granted to it (access create --port)"))
            }
            Some(port) => Err(format!("port {} is not granted to it (access create --port)", port.published_port)),
            None => self.check_task(task, claims),
        }
    }

    fn check_task(&self, task: &TaskSpec, claims: &mut NewClaims) -> Result<(), String> {
        let TaskSpec {
            container,
            resources,
            networks,
            log_driver,
            restart: _,
            placement: _,
            force_update: _,
            unknown: _,
        } = task;
        require_prepared(self.store, self.owner)?;
        let is_plain_log = |(driver, options): &(String, BTreeMap<String, String>)| {
            LOG_DRIVERS.contains(&driver.as_str()) && options.keys().all(|key| LOG_OPTIONS.contains(&key.as_str()))
        };
        refuse_first(&[
            (!resources.reserve_generic.is_empty(), "GPUs and other generic resources"),
            (
                !log_driver.iter().all(is_plain_log),
                "log drivers and options other than max-size, max-file, compress and tag",
            ),
        ])?;
        for NetworkAttachmentConfig { target, driver_opts, aliases, unknown: _ } in networks {
            refuse_first(&[(!driver_opts.is_empty(), "the driver options of a network")])?;
            let network = self.store.network(target).or_else(|| self.store.network_by_name(target));
            let name = network.map_or(target, |network| &network.spec.name);
            if let Some(shared) = network.filter(|network| includes_stack(&network.shared_with, self.owner)) {
                self.check_aliases_of_guest(shared, aliases)?;
            } else {
                let checked = self.check_reference("network", name, network.map(|network| &network.meta));
                checked.map_err(|reason| format!("{reason}, and none is shared with it (access share)"))?;
            }
        }
        self.check_container(container, claims)
    }

    /// A guest with the name of one of the network's own services would get a share of that one's connections.
    fn check_aliases_of_guest(&self, network: &ClusterNetwork, aliases: &[String]) -> Result<(), String> {
        let answers_to = |service: &Service, alias: &String| {
            let attachment = service.spec.task.networks.iter().find(|one| one.target == network.id.as_str());
            attachment.is_some_and(|one| {
                one.aliases.iter().chain([&service.spec.name]).any(|name| name.eq_ignore_ascii_case(alias))
            })
        };
        let host = stack_of(&network.meta, &network.spec.labels);
        if self.grant.has_stack(host) {
            return Ok(());
        }
        for alias in aliases.iter().filter(|alias| !self.present.is_some_and(|present| answers_to(present, alias))) {
            if let Some(other) =
                self.store.services().find(|other| stack_of_service(other) == host && answers_to(other, alias))
            {
                return Err(format!(
                    "{alias} is the name of service {} on network {}: rename the service or its alias",
                    other.spec.name, network.spec.name
                ));
            }
        }
        Ok(())
    }

    fn check_container(&self, container: &TaskContainerSpec, claims: &mut NewClaims) -> Result<(), String> {
        let TaskContainerSpec {
            image,
            labels,
            mounts,
            secrets,
            configs,
            sysctls,
            capability_add,
            ulimits,
            oom_score_adj,
            security_opt,
            host_access,
            command: _,
            args: _,
            hostname: _,
            env: _,
            dir: _,
            user: _,
            groups: _,
            init: _,
            stop_signal: _,
            stop_grace_period: _,
            tty: _,
            open_stdin: _,
            read_only: _,
            healthcheck: _,
            hosts: _,
            dns_nameservers: _,
            dns_search: _,
            dns_options: _,
            capability_drop: _,
            pull_auth: _,
            // The manager chooses it by the image's name.
            image_pin: _,
            unknown: _,
        } = container;
        refuse_first(&[
            (!sysctls.is_empty(), "sysctls"),
            (!capability_add.iter().all(|name| is_default_capability(name)), "added capabilities"),
            (ulimits.iter().any(|limit| !is_allowed_ulimit(limit)), "ulimits but nofile, nproc, stack and core=0"),
            (*oom_score_adj < 0, "a negative oom_score_adj"),
            (
                labels.keys().any(|key| {
                    key.starts_with(PREFIX)
                        && key != ONE_OFF_LABEL
                        && !key.starts_with(PIN_PREFIX)
                        && !key.starts_with(PATH_LABEL_PREFIX)
                }),
                "skep.* labels on containers",
            ),
        ])?;
        check_security_options(security_opt)?;
        check_privileges(host_access)?;
        require_usable_image(self.store, self.grant, image)?;
        // A release is deployed by the names, and a service by the ids.
        for wanted in secrets {
            let by_name = self.store.secret_by_name(&wanted.secret_name);
            self.check_reference("secret", &wanted.secret_name, by_name.map(|secret| &secret.meta))?;
            if let Some(secret) = self.store.secret(wanted.secret_id.as_str()) {
                self.check_reference("secret", wanted.secret_id.as_str(), Some(&secret.meta))?;
            }
        }
        for wanted in configs {
            let by_name = self.store.config_by_name(&wanted.config_name);
            self.check_reference("config", &wanted.config_name, by_name.map(|config| &config.meta))?;
            if let Some(config) = self.store.config(wanted.config_id.as_str()) {
                self.check_reference("config", wanted.config_id.as_str(), Some(&config.meta))?;
            }
        }
        mounts.iter().try_for_each(|mount| self.check_mount(mount, claims))
    }

    fn check_mount(&self, mount: &Mount, claims: &mut NewClaims) -> Result<(), String> {
        let Mount {
            kind,
            source,
            volume_labels,
            volume_driver,
            volume_options,
            tmpfs_options,
            target: _,
            readonly: _,
            volume_no_copy: _,
            volume_subpath: _,
            tmpfs_size_bytes: _,
            tmpfs_mode: _,
            // These apply only to bind mounts.
            propagation: _,
            reach: _,
            unknown: _,
        } = mount;
        refuse_first(&[
            (!matches!(kind, MountKind::Volume | MountKind::Tmpfs), "bind mounts and image mounts"),
            (
                !matches!(volume_driver.as_str(), "" | "local") || !volume_options.is_empty(),
                "volume drivers and options",
            ),
            (volume_labels.keys().any(|key| key.starts_with(PREFIX)), "skep.* labels on volumes"),
            (tmpfs_options.iter().any(|option| !is_allowed_tmpfs_option(option)), "tmpfs options such as dev and suid"),
        ])?;
        if *kind != MountKind::Volume || source.is_empty() {
            return Ok(());
        }
        if let Some(first) = source.strip_suffix(PER_REPLICA_SUFFIX) {
            return require_usable_replica_volumes(self.store, self.grant, self.owner, first, claims);
        }
        match require_usable_volume(self.store, self.grant, self.owner, source, claims) {
            Err(_) if self.present.is_some_and(|present| is_lent(self.store, present, mount)) => Ok(()),
            usable => usable,
        }
    }

    /// An object that does not exist yet must have a name that only the stack can take.
    fn check_reference(&self, kind: &str, name: &str, found: Option<&ObjectMeta>) -> Result<(), String> {
        match found {
            Some(meta) if self.grant.has_stack(&meta.owner) => Ok(()),
            None if require_name_in_stack(self.store, self.owner, kind, name).is_ok() => Ok(()),
            Some(meta) if is_stack_name(&meta.owner) && has_stack_prefix(name, self.owner) => {
                Err(format!("{kind} {name} belongs to stack {}", meta.owner))
            }
            _ => Err(format!("stack {} owns no {kind} {name}", self.owner)),
        }
    }
}

/// The host handles core dumps, so they may only be turned off.
fn is_allowed_ulimit(limit: &Ulimit) -> bool {
    ULIMITS.contains(&limit.name.as_str()) || (limit.name == "core" && limit.soft == 0 && limit.hard == 0)
}

fn is_allowed_tmpfs_option(option: &str) -> bool {
    match option.split_once('=') {
        Some((name, value)) => {
            TMPFS_NUMBERS.contains(&name) && value.chars().all(|it| it.is_ascii_alphanumeric() || it == '%')
        }
        None => TMPFS_FLAGS.contains(&option),
    }
}

fn check_privileges(privileges: &HostPrivileges) -> Result<(), String> {
    let HostPrivileges {
        privileged,
        devices,
        gpus,
        ipc_mode,
        pid_mode,
        security_opt,
        shm_size: _,
        cpu_shares: _,
        cpuset: _,
        domainname: _,
        has_no_network: _,
        unknown: _,
    } = privileges;
    let reaches_host = *privileged || !devices.is_empty() || *gpus != 0 || !ipc_mode.is_empty() || !pid_mode.is_empty();
    refuse_first(&[(reaches_host, "privileged mode, devices and the host's namespaces")])?;
    check_security_options(security_opt)
}

fn check_security_options(options: &[String]) -> Result<(), String> {
    let is_other = |option: &String| !is_restricting_option(option);
    refuse_first(&[(options.iter().any(is_other), "security options other than no-new-privileges")])
}
