//! Decides on the steps that prepare a fork. Does no I/O.

use super::names::path_volume_name;
use super::routes::remove_routes;
use super::seal::{Seal, is_left_out, is_plain_volume, is_skipped, label, replacements_of, wake_orders};
use super::source::{Source, SourceService};
use super::variables::use_own_variables;
use super::{Copies, FileCopy, Plan, Step, VolumeCopy};
use crate::specs::data_protection::path_of_volume;
use crate::specs::files::VERSION_OF_LABEL;
use crate::wait::dependencies::{Condition, DependencyWait};
use crate::{Error, Result};
use skep_api_types::container::Healthcheck;
use skep_api_types::fork::Fork;
use skep_api_types::service::{Mode, RestartPolicy, ServiceSpec};
use skep_model::fork::MountReplacement;
use skep_model::https_routing::ROUTES_LABEL;
use skep_model::project_paths::ANONYMOUS;
use skep_model::volume_mounts::volume_of_first_replica;
use skep_settings::stack_names::{name_in_stack, to_swarm_name};
use skep_settings::{
    BACKUP, BACKUP_PASSWORD_SECRET, DRILL_COMMAND, FORK_ORDER, FORK_PORTS, FORK_SCRUB, FORK_SCRUB_NEEDS, STACK_LABEL,
    STOPPED_REPLICAS,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Makes `pg_dump | gzip` fail when the dump does. A shell that lacks the option would exit at it.
const PIPEFAIL: &str = "if (set -o pipefail) 2>/dev/null; then set -o pipefail; fi";
/// Runs `$1` until it succeeds, for about two minutes. A fork's database starts with a recovery, and refuses clients.
const REPEATING_SCRIPT: &str = r#"tries=0
until sh -ec "$1"; do
  code=$?
  [ $((tries += 1)) -lt 40 ] || exit $code
  sleep 3
done"#;

#[derive(Default)]
pub struct Options {
    /// Whether the services start. Otherwise they are created without replicas, for a release to update.
    pub starts: bool,
    pub is_drill: bool,
    /// Whether to refuse volumes without a backup repository now. The copy does so in any case.
    pub requires_repositories: bool,
    /// Whether the data stays as it is. That of a drill always does.
    pub skips_scrub: bool,
    /// What the user is told before the scrubbing.
    pub scrub_notice: Option<String>,
    /// What the user is told after the copy.
    pub copy_notice: Option<String>,
    /// Whether a limited identity is going to deploy to the fork.
    pub is_for_identity: bool,
    pub progress_timeout: Duration,
    /// The htpasswd file of the routes, or empty.
    pub users: String,
    /// The versions of the fork's own variables, by name.
    pub own_variables: BTreeMap<String, u64>,
}

struct Member<'a> {
    source: &'a SourceService,
    sealed: ServiceSpec,
    /// Whether the fork gets this service. A migration has run in the source already, and only lends its settings.
    is_created: bool,
}

/// # Errors
/// Services have ways out, which the error lists, or a setting is wrong.
pub fn make_plan(fork: &Fork, source: &Source, options: &Options) -> Result<Plan> {
    let seal = Seal::new(fork, source.services.iter().map(|service| &service.spec));
    let command_label = if options.is_drill { DRILL_COMMAND } else { FORK_SCRUB };
    let mut members = seal_services(fork, &seal, source, command_label)?;
    if options.is_for_identity {
        refuse_bind_mounts(fork, &members)?;
    }
    let mut copies = Copies { users: options.users.clone(), ..Copies::default() };
    for member in &mut members {
        if (options.is_drill || fork.from_backup) && !member.is_created {
            // A migration keeps nothing in the volumes of its image, which is often that of the database.
            member.sealed.container_mut().mounts.retain(|mount| path_of_volume(mount) != Some(ANONYMOUS));
        }
        copies.volumes.extend(volumes_to_copy(member)?);
        copy_files(fork, &seal, source, &mut member.sealed, &mut copies);
    }
    // New code may mount what only a scheduled job writes today, and a drill answers for every volume.
    for service in
        source.services.iter().filter(|it| is_left_out(&it.spec) && (options.is_drill || !is_skipped(&it.spec)))
    {
        let mut sealed = with_renamed_path_volumes(fork, source, &service.spec);
        sealed.name = name_in_stack(&fork.name, &service.key);
        seal.rename_volumes(&mut sealed);
        copies.volumes.extend(volumes_to_copy(&Member { source: service, sealed, is_created: false })?);
    }
    if options.requires_repositories {
        require_repositories(source, &copies.volumes)?;
    }
    let networks = seal.networks(members.iter().map(|member| &member.sealed), &source.networks);
    let mut steps = vec![Step::Copy(copies), Step::CreateNetworks(networks)];
    steps.extend(options.copy_notice.clone().map(Step::Notify));
    let with_command = || members.iter().filter(|member| !label(&member.source.spec, command_label).is_empty());
    let mut started = BTreeSet::new();
    steps.extend(options.scrub_notice.clone().filter(|_| source.has_scrub()).map(Step::Notify));
    for member in with_command().filter(|_| !options.is_drill && !options.skips_scrub) {
        plan_scrub(member, &members, &mut started, &mut steps)?;
    }
    for member in members.iter().filter(|member| member.is_created) {
        let mut spec = member.sealed.clone();
        // Only now, so that the fork's variables cannot redirect the scrubbing.
        use_own_variables(spec.container_mut(), &options.own_variables);
        // People stop a damaged database before they ask whether its backup works.
        let has_backups = !label(&member.source.spec, BACKUP).is_empty();
        if options.is_drill && (spec.labels.remove(STOPPED_REPLICAS).is_some() || has_backups) {
            spec.mode = Mode::replicated(Some(1));
        }
        if options.starts {
            steps.extend(dependency_waits(member, &members));
        } else if !started.contains(&member.source.key) {
            spec.mode = Mode::replicated(Some(0));
        }
        steps.push(Step::Deploy(spec.into()));
    }
    if options.starts {
        let created = members.iter().filter(|member| member.is_created);
        steps.push(Step::AwaitServices(created.map(|member| member.sealed.name.clone()).collect()));
    }
    for member in with_command().filter(|_| options.is_drill) {
        let needed = with_dependencies(vec![&member.source.key], &members);
        steps.extend(job_steps(member, "check", DRILL_COMMAND, &needed));
    }
    steps.extend(options.is_drill.then_some(Step::RequireServers));
    Ok(Plan { stack: fork.name.clone(), progress_timeout: options.progress_timeout, steps })
}

fn seal_services<'a>(fork: &Fork, seal: &Seal<'_>, source: &'a Source, command_label: &str) -> Result<Vec<Member<'a>>> {
    let all = &source.services;
    let orders = wake_orders(all.iter().map(|service| (service.key.as_str(), needed_keys(service))));
    let awaited =
        all.iter().flat_map(|it| &it.depends_on).filter(|it| it.condition == "service_completed_successfully");
    let migrations: BTreeSet<&String> = awaited.map(|dependency| &dependency.service).collect();
    let mut members = Vec::new();
    let mut refusals = Vec::new();
    for service in all.iter().filter(|it| !is_left_out(&it.spec) || !label(&it.spec, command_label).is_empty()) {
        let SourceService { key, spec, .. } = service;
        let mut sealed = with_renamed_path_volumes(fork, source, spec);
        let results = [seal.seal_service(&mut sealed, key, orders[key]), seal.seal_mounts(&mut sealed, key)];
        refusals.extend(results.into_iter().filter_map(|result| Some(result.err()?.report)));
        let has_ended =
            fork.completed.contains(&spec.name) && may_be_migration(&sealed) && label(spec, BACKUP).is_empty();
        let is_created = !is_left_out(spec) && !spec.mode.is_job() && !migrations.contains(key) && !has_ended;
        members.push(Member { source: service, sealed, is_created });
    }
    if members.is_empty() {
        refusals.push("all its services are scheduled, or have fork-skip".into());
    }
    if refusals.is_empty() {
        return Ok(members);
    }
    Err(Error::new(format!("stack {} cannot be forked: {}", fork.source, refusals.join("\n"))))
}

fn require_repositories(source: &Source, volumes: &[VolumeCopy]) -> Result {
    let with_repository = source.services.iter().filter(|it| !label(&it.spec, BACKUP_PASSWORD_SECRET).is_empty());
    let saved: BTreeSet<&String> =
        with_repository.flat_map(|it| it.spec.task_template.mounts()).map(|mount| &mount.source).collect();
    match volumes.iter().find(|copy| !saved.contains(&copy.source_volume)) {
        Some(VolumeCopy { source_volume, source_service, target, .. }) => Err(Error::new(format!(
            "volume {source_volume} has no backup in a repository: back up service {source_service} with \
             backup-password-secret, or give it the setting fork-replace: {target}=empty"
        ))),
        None => Ok(()),
    }
}

/// An identity cannot update a service that has one, not even to remove it.
fn refuse_bind_mounts(fork: &Fork, members: &[Member<'_>]) -> Result {
    for Member { source, sealed, .. } in members.iter().filter(|member| member.is_created) {
        if let Some(mount) = sealed.task_template.mounts().iter().find(|mount| mount.kind == "bind") {
            return Err(Error::new(format!(
                "only an administrator may deploy to a fork of stack {}, because service {} has {} of its node: give \
                 the service the setting fork-replace with {}=none",
                fork.source, source.key, mount.source, mount.target
            )));
        }
    }
    Ok(())
}

fn with_renamed_path_volumes(fork: &Fork, source: &Source, spec: &ServiceSpec) -> ServiceSpec {
    let mut spec = spec.clone();
    for mount in &mut spec.container_mut().mounts {
        // With `volumes_from`, the path is another service's.
        let mut paths = source.services.iter().flat_map(mounted_paths);
        if let Some(name) = paths.find_map(|path| path_volume_name(fork, &mount.source, &path)) {
            mount.source = name;
        }
    }
    spec
}

fn needed_keys(service: &SourceService) -> Vec<&str> {
    service.depends_on.iter().map(|dependency| dependency.service.as_str()).collect()
}

/// Lists the paths after which the service's volumes are named.
fn mounted_paths(service: &SourceService) -> impl Iterator<Item = String> {
    service.spec.task_template.mounts().iter().filter_map(|mount| match path_of_volume(mount)? {
        ANONYMOUS => Some(format!("{}:{}", service.key, mount.target)),
        path => Some(path.to_owned()),
    })
}

fn volumes_to_copy(Member { source, sealed, .. }: &Member<'_>) -> Result<Vec<VolumeCopy>> {
    let replacements = replacements_of(sealed)?;
    let mut copies = Vec::new();
    for old in source.spec.task_template.mounts().iter().filter(|it| is_plain_volume(it) && !it.source.is_empty()) {
        if replacements.of_mount(&old.target) != Some(MountReplacement::EmptyVolume)
            && let Some(new) = sealed.task_template.mounts().iter().find(|new| new.target == old.target)
        {
            copies.push(VolumeCopy {
                source_service: source.spec.name.clone(),
                source_volume: old.source.clone(),
                target: old.target.clone(),
                service: sealed.name.clone(),
                volume: new.source.clone(),
                labels: new.volume_options.clone().unwrap_or_default().labels,
            });
        }
    }
    Ok(copies)
}

/// Makes `spec` use copies of its secrets and configs, so that the source can change and remove its own.
fn copy_files(fork: &Fork, seal: &Seal<'_>, source: &Source, spec: &mut ServiceSpec, copies: &mut Copies) {
    let copy = |id: &mut String, name: &mut String| {
        let mut labels = source.file_labels.get(id).cloned().unwrap_or_default();
        labels.insert(STACK_LABEL.into(), fork.name.clone());
        labels.entry(VERSION_OF_LABEL.into()).and_modify(|original| *original = seal.file_name(original));
        *name = seal.file_name(name);
        (name.clone(), FileCopy { source_id: std::mem::take(id), labels })
    };
    let container = spec.container_mut();
    copies.secrets.extend(container.secrets.iter_mut().map(|it| copy(&mut it.secret_id, &mut it.secret_name)));
    copies.configs.extend(container.configs.iter_mut().map(|it| copy(&mut it.config_id, &mut it.config_name)));
}

/// Starts what the command of `member` needs, without routes, and runs it. `started` has the keys of running services.
fn plan_scrub(
    member: &Member<'_>,
    members: &[Member<'_>],
    started: &mut BTreeSet<String>,
    steps: &mut Vec<Step>,
) -> Result {
    let given = label(&member.source.spec, FORK_SCRUB_NEEDS);
    let mut needs: Vec<&str> = given.split(',').map(str::trim).filter(|key| !key.is_empty()).collect();
    if let Some(key) = needs.iter().find(|key| members.iter().all(|other| other.source.key != **key)) {
        let name = &member.source.spec.name;
        return Err(Error::new(format!(
            "service {name}: fork-scrub-needs names {key}, which is no service of the fork"
        )));
    }
    if given.is_empty() {
        needs = needed_keys(member.source);
    }
    let needed = with_dependencies(needs, members);
    for other in needed.iter().filter(|other| started.insert(other.source.key.clone())) {
        let mut spec = other.sealed.clone();
        remove_routes(&mut spec.labels);
        steps.extend(dependency_waits(other, members));
        steps.push(Step::Deploy(spec.into()));
    }
    steps.extend(needed.iter().map(|other| wait_for("", other, Condition::Started, true)));
    steps.extend(job_steps(member, "scrub", FORK_SCRUB, &needed));
    Ok(())
}

/// Lists the created services that `keys` name or depend on, in dependency order.
fn with_dependencies<'m, 'a>(mut keys: Vec<&'m str>, members: &'m [Member<'a>]) -> Vec<&'m Member<'a>> {
    for member in members.iter().rev() {
        if keys.contains(&member.source.key.as_str()) {
            keys.extend(needed_keys(member.source));
        }
    }
    members.iter().filter(|member| member.is_created && keys.contains(&member.source.key.as_str())).collect()
}

/// A service that waits for a migration in production waits here for what that migration needs.
fn dependency_waits(member: &Member<'_>, members: &[Member<'_>]) -> Vec<Step> {
    let mut waits = Vec::new();
    let mut pending: Vec<_> = member.source.depends_on.iter().collect();
    let mut seen = BTreeSet::new();
    while let Some(dependency) = pending.pop() {
        let condition = if dependency.condition == "service_healthy" { Condition::Healthy } else { Condition::Started };
        match members.iter().find(|other| other.source.key == dependency.service) {
            Some(it) if it.is_created => waits.push(wait_for(&member.sealed.name, it, condition, dependency.required)),
            Some(migration) if seen.insert(&dependency.service) => pending.extend(&migration.source.depends_on),
            _ => {}
        }
    }
    waits
}

fn wait_for(service: &str, needed: &Member<'_>, condition: Condition, is_required: bool) -> Step {
    let needed = needed.sealed.name.clone();
    Step::AwaitDependency(DependencyWait {
        service: service.into(),
        needed,
        condition,
        is_required,
        has_health_check: false,
    })
}

/// Runs the command in a label of the service, with the service's image, settings and volumes. It is repeated after a
/// failure unless health checks have shown that the `needed` services are ready.
fn job_steps(member: &Member<'_>, verb: &str, command_label: &str, needed: &[&Member<'_>]) -> [Step; 3] {
    let name = to_swarm_name(&format!("{}-fork-{verb}", member.sealed.name));
    let mut spec = ServiceSpec {
        name: name.clone(),
        labels: member.sealed.labels.clone(),
        mode: Mode::replicated_job(None, None),
        task_template: member.sealed.task_template.clone(),
        ..ServiceSpec::default()
    };
    remove_routes(&mut spec.labels);
    spec.labels.remove(FORK_ORDER);
    spec.task_template.restart_policy = Some(RestartPolicy::never());
    // With the service's aliases, the job would get the service's connections.
    spec.task_template.networks.iter_mut().for_each(|network| network.aliases.clear());
    let container = spec.container_mut();
    container.healthcheck = Some(Healthcheck::disabled());
    container.hostname.clear();
    // In a template, the job's own name and slot would stand for a new, empty volume.
    for mount in container.mounts.iter_mut().filter(|mount| mount.kind == "volume" && mount.source.contains("{{")) {
        mount.source = volume_of_first_replica(&member.sealed.name, &member.sealed.labels, &mount.source);
    }
    container.command = match needed.iter().all(|other| has_health_check(&other.sealed)) {
        true => vec!["sh".into(), "-ec".into()],
        false => vec!["sh".into(), "-c".into(), REPEATING_SCRIPT.into(), "sh".into()],
    };
    container.args = vec![format!("{PIPEFAIL}\n{}", label(&member.source.spec, command_label))];
    [Step::Deploy(spec.into()), Step::AwaitJob(name.clone()), Step::Remove(name)]
}

/// Whether the sealed `spec` lets a service that is no job end, and has no sign of a server.
pub fn may_be_migration(spec: &ServiceSpec) -> bool {
    let policy = spec.task_template.restart_policy.as_ref();
    let has_address = spec.labels.keys().any(|key| key == FORK_PORTS || key.starts_with(ROUTES_LABEL));
    let may_end = match policy.map(|policy| policy.condition.as_str()) {
        // A migration often shares the app's health check through a YAML anchor.
        Some("none") => true,
        Some("on-failure") => !has_health_check(spec),
        _ => false,
    };
    may_end && !spec.mode.is_job() && !has_address
}

/// Whether the spec has one. That of its image is not known here.
pub(super) fn has_health_check(spec: &ServiceSpec) -> bool {
    let check = spec.task_template.container_spec.as_ref().and_then(|container| container.healthcheck.as_ref());
    check.is_some_and(|check| *check != Healthcheck::disabled())
}
