//! Makes a project match its compose files: inspects the current state, plans the changes, prints them and applies
//! them.

use super::container_plan::{
    self, DesiredService, NetworkPlan, PlannedContainerStep, RecreatePolicy, ServiceContainerPlan,
};
use super::dependency_order::{self, check_services_supported};
use super::execute_plan::{self, ContainerStepOptions};
use super::network_volume_plan::NetworkOrVolumeAction;
use super::networks_volumes::{self, NetworkAndVolumePlan};
use super::observed_containers::{self, ProjectContainer};
use super::{ProjectContext, create_request, images, labels, progress, shared_namespaces, shutdown};
use crate::CommandResult;
use crate::flags::compose::ContainerCreationFlags;
use anyhow::anyhow;
use futures_util::future::try_join_all;
use images::LocalImage;
use skep_compose::LocalService;
use std::collections::{BTreeMap, BTreeSet};

/// Options for making a project's containers match its compose files.
#[derive(Default)]
pub(super) struct ReconcileOptions {
    pub(super) named: Vec<String>,
    pub(super) no_deps: bool,
    /// Whether to force-recreate dependencies too.
    pub(super) recreate_deps: bool,
    pub(super) renew_volumes: bool,
    pub(super) timeout: Option<i64>,
    pub(super) making: ContainerCreationFlags,
}

/// Creates or updates the project's networks, volumes, images and containers without starting anything. Returns the
/// keys of the selected services.
///
/// # Errors
/// Stops at the first failure. Objects created before it are kept.
pub(super) async fn reconcile_project(
    context: &ProjectContext<'_>,
    options: &ReconcileOptions,
) -> CommandResult<BTreeSet<String>> {
    let files = context.compose_files()?;
    let chosen = dependency_order::select_services(&files.local.services, &options.named, !options.no_deps)?;
    let scales = container_plan::parse_scale_flags(&options.making.scale)?;
    if let Some(unknown) = scales.keys().find(|key| context.service(key).is_none()) {
        return Err(anyhow!("no such service: {unknown}").into());
    }
    let services: Vec<&LocalService> = context.services().iter().filter(|one| chosen.contains(&one.key)).collect();
    check_services_supported(&services)?;
    let images = images::ensure_images(context, &services, &options.making).await?;
    let mut seen = context.list_containers().await?;
    remove_or_report_orphans(context, &seen, options).await?;
    let sharing = services.iter().filter(|one| {
        !create_request::referenced_services(&one.body).is_empty() || references_non_project_container(one)
    });
    observed_containers::fetch_namespace_and_volume_owners(
        context.client,
        &mut seen,
        &sharing.map(|one| one.key.clone()).collect(),
    )
    .await?;
    let objects = networks_volumes::plan_networks_and_volumes(context, &seen, &chosen, options.making.yes).await?;
    let desired_services: Vec<DesiredService> = services
        .iter()
        .map(|service| {
            let image = images.get(&service.key);
            let scale = scales.get(&service.key).copied().unwrap_or(service.scale);
            build_desired_service(context, service, options, image, scale, &objects)
        })
        .collect();
    let works = container_plan::plan_project(&desired_services, &seen);
    print_plan(context, &objects, &works);
    warn_about_stale_dependents(&chosen, &works, context, &seen);
    if context.is_dry_run() {
        let idle = seen.iter().filter(|one| chosen.contains(&one.service) && !one.one_off && !one.is_running());
        let stays = |one: &&ProjectContainer| {
            !works.iter().flat_map(|work| &work.steps).any(|step| step.affects_container(&one.id))
        };
        idle.filter(stays).for_each(|one| progress::report_status("Container", &one.name, "Start"));
        return Ok(chosen);
    }
    let previous =
        networks_volumes::create_networks_and_volumes(context, &objects, &works, &seen, options.timeout).await?;
    let mut needs = dependency_order::service_dependencies(&files.local.services);
    needs.retain(|key, _| chosen.contains(key));
    for wave in dependency_order::group_by_dependency_depth(&needs) {
        // List again, because this wave may need the IDs of containers just created.
        let seen = context.list_containers().await?;
        let works = works.iter().filter(|work| wave.contains(&work.service));
        let of_wave: Vec<(&LocalService, &ServiceContainerPlan)> =
            works.filter_map(|work| Some((context.service(&work.service)?, work))).collect();
        try_join_all(of_wave.into_iter().map(|(service, work)| {
            let image = images.get(&service.key);
            let renew_volumes = options.renew_volumes;
            let timeout = options.timeout;
            let manner = ContainerStepOptions { service, image, renew_volumes, timeout, previous: &previous };
            let seen = &seen;
            async move { execute_plan::execute_steps(context, &manner, &work.steps, seen).await }
        }))
        .await?;
    }
    networks_volumes::remove_renamed_networks(context, &objects).await?;
    Ok(chosen)
}

/// Whether a service shares namespaces or volumes with a container outside the project.
fn references_non_project_container(service: &LocalService) -> bool {
    !shared_namespaces::containers_providing_namespaces_or_volumes(&service.body.host_config).is_empty()
}

fn build_desired_service(
    context: &ProjectContext<'_>,
    service: &LocalService,
    options: &ReconcileOptions,
    image: Option<&LocalImage>,
    scale: u64,
    objects: &NetworkAndVolumePlan<'_>,
) -> DesiredService {
    let named = options.named.is_empty() || options.named.contains(&service.key);
    let recreate = match (&options.making, named) {
        (making, true) if making.force_recreate => RecreatePolicy::Always,
        (making, _) if making.no_recreate => RecreatePolicy::Never,
        (_, false) if options.recreate_deps => RecreatePolicy::Always,
        _ => RecreatePolicy::Changed,
    };
    let mut follows = create_request::linked_services(&service.body);
    follows.extend(
        service.depends_on.iter().filter(|dependency| dependency.restart).map(|dependency| dependency.service.clone()),
    );
    let connected = service.body.networking.endpoints_config.keys();
    let networks = connected.filter_map(|name| Some((name.clone(), objects.planned_change_for_network(name)?)));
    DesiredService {
        project: context.project_name().to_owned(),
        service: service.key.clone(),
        separator: context.name_separator(),
        container_name: service.container_name.clone(),
        hashes: [labels::config_hash(service), labels::legacy_config_hash(service)],
        image_id: image.map(|image| image.id.clone()).unwrap_or_default(),
        scale,
        recreate,
        networks: networks.collect::<BTreeMap<String, NetworkPlan>>(),
        volumes: create_request::named_volumes(&service.body),
        renewed_volumes: objects.volumes_to_recreate(),
        shares: create_request::referenced_services(&service.body),
        follows,
    }
}

/// Prints what will be replaced and why. In a dry run, prints all planned steps.
fn print_plan(context: &ProjectContext<'_>, objects: &NetworkAndVolumePlan<'_>, works: &[ServiceContainerPlan]) {
    let is_dry = context.is_dry_run();
    for (kind, name, fate) in objects.planned_actions() {
        match fate {
            NetworkOrVolumeAction::Changed => {
                progress::end_live_display_and_report(kind, &name, "Recreate: its definition changed")
            }
            NetworkOrVolumeAction::Made if is_dry => progress::end_live_display_and_report(kind, &name, "Create"),
            NetworkOrVolumeAction::Made | NetworkOrVolumeAction::Stays => {}
        }
    }
    for step in works.iter().flat_map(|work| &work.steps) {
        let (name, what) = match step {
            PlannedContainerStep::Replace { old_name, why, .. } => (old_name, format!("Recreate: {why}")),
            PlannedContainerStep::Restart { name, why, .. } => (name, format!("Restart: {why}")),
            PlannedContainerStep::Create { name, .. } if is_dry => (name, "Create".to_owned()),
            PlannedContainerStep::Remove { name, .. } if is_dry => (name, "Remove".to_owned()),
            PlannedContainerStep::Rename { from, to, .. } if is_dry => (from, format!("Rename to {to}")),
            PlannedContainerStep::Create { .. }
            | PlannedContainerStep::Remove { .. }
            | PlannedContainerStep::Rename { .. } => continue,
        };
        progress::end_live_display_and_report("Container", name, &what);
    }
}

/// Warns about each running service that is not in `chosen` (the services being updated) but uses the namespaces or
/// volumes of a container that is being replaced. Such a service keeps using those of the old container.
fn warn_about_stale_dependents(
    chosen: &BTreeSet<String>,
    works: &[ServiceContainerPlan],
    context: &ProjectContext<'_>,
    seen: &[ProjectContainer],
) {
    let is_replaced = |key: &String| {
        let steps = works.iter().filter(|work| work.service == *key).flat_map(|work| &work.steps);
        steps.into_iter().any(|step| matches!(step, PlannedContainerStep::Replace { .. }))
    };
    for service in context.services().iter().filter(|service| !chosen.contains(&service.key)) {
        let shared = create_request::referenced_services(&service.body);
        let Some(replaced) = shared.iter().find(|key| is_replaced(key)) else { continue };
        if seen.iter().any(|one| one.service == service.key && one.is_running()) {
            progress::print_message(&format!(
                "WARNING: service {} still uses the namespaces or volumes of the old container of {replaced}: name both services, or run the command on the whole project",
                service.key
            ));
        }
    }
}

async fn remove_or_report_orphans(
    context: &ProjectContext<'_>,
    seen: &[ProjectContainer],
    options: &ReconcileOptions,
) -> CommandResult {
    let orphans = container_plan::find_orphan_containers(&context.service_keys_including_disabled(), seen);
    if orphans.is_empty() {
        return Ok(());
    }
    let settings = &context.loaded.settings;
    if options.making.remove_orphans || settings.is_enabled("COMPOSE_REMOVE_ORPHANS") {
        return shutdown::stop_and_remove(context, &orphans, options.timeout, false).await;
    }
    if !settings.is_enabled("COMPOSE_IGNORE_ORPHANS") {
        let names: Vec<&str> = orphans.iter().map(|one| one.name.as_str()).collect();
        progress::print_message(&format!(
            "WARNING: Found orphan containers ([{}]) for this project. If you removed or renamed this service in your compose file, you can run this command with the --remove-orphans flag to clean it up.",
            names.join(" ")
        ));
    }
    Ok(())
}
