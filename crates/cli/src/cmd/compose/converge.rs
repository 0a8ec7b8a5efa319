//! Converges a project to its desired state: inspects the current state, plans the changes, announces them and applies
//! them.

use super::execute::{self, StepOptions};
use super::networks_volumes::{self, PlannedObjects};
use super::objects::ObjectAction;
use super::observed_state::{self, ProjectContainer};
use super::order::{self, check_supported};
use super::plan::{self, DesiredService, NetworkPlan, Recreate, ServiceSteps, Step};
use super::{Context, body, images, labels, progress, sharing, shutdown};
use crate::Outcome;
use crate::flags::compose::ConvergeFlags;
use anyhow::anyhow;
use futures_util::future::try_join_all;
use images::Image;
use skep_compose::LocalService;
use std::collections::{BTreeMap, BTreeSet};

/// Options for converging a project.
#[derive(Default)]
pub(super) struct Options {
    pub(super) named: Vec<String>,
    pub(super) no_deps: bool,
    /// Whether to force-recreate dependencies too.
    pub(super) recreate_deps: bool,
    pub(super) renew_volumes: bool,
    pub(super) timeout: Option<i64>,
    pub(super) making: ConvergeFlags,
}

/// Creates or updates the project's networks, volumes, images and containers without starting anything. Returns the
/// keys of the selected services.
///
/// # Errors
/// Stops at the first failure. Objects created before it are kept.
pub(super) async fn converge_project(context: &Context<'_>, options: &Options) -> Outcome<BTreeSet<String>> {
    let files = context.files()?;
    let chosen = order::select_services(&files.local.services, &options.named, !options.no_deps)?;
    let scales = plan::parse_scales(&options.making.scale)?;
    if let Some(unknown) = scales.keys().find(|key| context.service(key).is_none()) {
        return Err(anyhow!("no such service: {unknown}").into());
    }
    let services: Vec<&LocalService> = context.services().iter().filter(|one| chosen.contains(&one.key)).collect();
    check_supported(&services)?;
    let images = images::ensure_images(context, &services, &options.making).await?;
    let mut seen = context.seen().await?;
    orphans(context, &seen, options).await?;
    let sharing =
        services.iter().filter(|one| !body::shared_services(&one.body).is_empty() || shares_external_containers(one));
    observed_state::inspect_sharing(context.client, &mut seen, &sharing.map(|one| one.key.clone()).collect()).await?;
    let objects = networks_volumes::plan_objects(context, &seen, &chosen, options.making.yes).await?;
    let desired_services: Vec<DesiredService> = services
        .iter()
        .map(|service| {
            let image = images.get(&service.key);
            let scale = scales.get(&service.key).copied().unwrap_or(service.scale);
            desired_service(context, service, options, image, scale, &objects)
        })
        .collect();
    let works = plan::plan_project(&desired_services, &seen);
    print_plan(context, &objects, &works);
    warn_about_stale_sharers(&chosen, &works, context, &seen);
    if context.is_dry_run() {
        let idle = seen.iter().filter(|one| chosen.contains(&one.service) && !one.one_off && !one.is_running());
        let stays = |one: &&ProjectContainer| {
            !works.iter().flat_map(|work| &work.steps).any(|step| step.affects_container(&one.id))
        };
        idle.filter(stays).for_each(|one| progress::report_status("Container", &one.name, "Start"));
        return Ok(chosen);
    }
    let previous = networks_volumes::create_objects(context, &objects, &works, &seen, options.timeout).await?;
    let mut needs = order::service_dependencies(&files.local.services);
    needs.retain(|key, _| chosen.contains(key));
    for wave in order::dependency_levels(&needs) {
        // List again, because this wave may need the IDs of containers just created.
        let seen = context.seen().await?;
        let works = works.iter().filter(|work| wave.contains(&work.service));
        let of_wave: Vec<(&LocalService, &ServiceSteps)> =
            works.filter_map(|work| Some((context.service(&work.service)?, work))).collect();
        try_join_all(of_wave.into_iter().map(|(service, work)| {
            let image = images.get(&service.key);
            let renew_volumes = options.renew_volumes;
            let timeout = options.timeout;
            let manner = StepOptions { service, image, renew_volumes, timeout, previous: &previous };
            let seen = &seen;
            async move { execute::execute_steps(context, &manner, &work.steps, seen).await }
        }))
        .await?;
    }
    networks_volumes::remove_renamed_networks(context, &objects).await?;
    Ok(chosen)
}

/// Whether a service shares namespaces or volumes with a container outside the project.
fn shares_external_containers(service: &LocalService) -> bool {
    !sharing::shared_containers(&service.body).is_empty()
}

fn desired_service(
    context: &Context<'_>,
    service: &LocalService,
    options: &Options,
    image: Option<&Image>,
    scale: u64,
    objects: &PlannedObjects<'_>,
) -> DesiredService {
    let named = options.named.is_empty() || options.named.contains(&service.key);
    let recreate = match (&options.making, named) {
        (making, true) if making.force_recreate => Recreate::Always,
        (making, _) if making.no_recreate => Recreate::Never,
        (_, false) if options.recreate_deps => Recreate::Always,
        _ => Recreate::Changed,
    };
    let mut follows = body::linked_services(&service.body);
    follows.extend(
        service.depends_on.iter().filter(|dependency| dependency.restart).map(|dependency| dependency.service.clone()),
    );
    let connected = service.body["NetworkingConfig"]["EndpointsConfig"].as_object().into_iter().flatten();
    let networks = connected.filter_map(|(name, _)| Some((name.clone(), objects.net(name)?)));
    DesiredService {
        project: context.name().to_owned(),
        service: service.key.clone(),
        separator: context.separator(),
        container_name: service.container_name.clone(),
        hashes: [labels::config_hash(service), labels::legacy_hash(service)],
        image_id: image.map(|image| image.id.clone()).unwrap_or_default(),
        scale,
        recreate,
        networks: networks.collect::<BTreeMap<String, NetworkPlan>>(),
        volumes: body::named_volumes(&service.body),
        renewed_volumes: objects.renewed_volumes(),
        shares: body::shared_services(&service.body),
        follows,
    }
}

/// Prints what will be replaced and why. In a dry run, prints all planned steps.
fn print_plan(context: &Context<'_>, objects: &PlannedObjects<'_>, works: &[ServiceSteps]) {
    let is_dry = context.is_dry_run();
    for (kind, name, fate) in objects.planned_actions() {
        match fate {
            ObjectAction::Changed => progress::report_before_output(kind, &name, "Recreate: its definition changed"),
            ObjectAction::Made if is_dry => progress::report_before_output(kind, &name, "Create"),
            ObjectAction::Made | ObjectAction::Stays => {}
        }
    }
    for step in works.iter().flat_map(|work| &work.steps) {
        let (name, what) = match step {
            Step::Replace { old_name, why, .. } => (old_name, format!("Recreate: {why}")),
            Step::Restart { name, why, .. } => (name, format!("Restart: {why}")),
            Step::Create { name, .. } if is_dry => (name, "Create".to_owned()),
            Step::Remove { name, .. } if is_dry => (name, "Remove".to_owned()),
            Step::Rename { from, to, .. } if is_dry => (from, format!("Rename to {to}")),
            Step::Create { .. } | Step::Remove { .. } | Step::Rename { .. } => continue,
        };
        progress::report_before_output("Container", name, &what);
    }
}

/// Warns if a container is being replaced while a running service outside `chosen` uses its namespaces or volumes,
/// because that service keeps using those of the old container.
fn warn_about_stale_sharers(
    chosen: &BTreeSet<String>,
    works: &[ServiceSteps],
    context: &Context<'_>,
    seen: &[ProjectContainer],
) {
    let is_replaced = |key: &String| {
        let steps = works.iter().filter(|work| work.service == *key).flat_map(|work| &work.steps);
        steps.into_iter().any(|step| matches!(step, Step::Replace { .. }))
    };
    for service in context.services().iter().filter(|service| !chosen.contains(&service.key)) {
        let shared = body::shared_services(&service.body);
        let Some(replaced) = shared.iter().find(|key| is_replaced(key)) else { continue };
        if seen.iter().any(|one| one.service == service.key && one.is_running()) {
            progress::print_message(&format!(
                "WARNING: service {} stays in what the old container of {replaced} had: name it as well, or run the command on the whole project",
                service.key
            ));
        }
    }
}

async fn orphans(context: &Context<'_>, seen: &[ProjectContainer], options: &Options) -> Outcome {
    let orphans = plan::orphans(&context.all_service_keys(), seen);
    if orphans.is_empty() {
        return Ok(());
    }
    let settings = &context.loaded.settings;
    if options.making.remove_orphans || settings.is_on("COMPOSE_REMOVE_ORPHANS") {
        return shutdown::stop_and_remove(context, &orphans, options.timeout, false).await;
    }
    if !settings.is_on("COMPOSE_IGNORE_ORPHANS") {
        let names: Vec<&str> = orphans.iter().map(|one| one.name.as_str()).collect();
        progress::print_message(&format!(
            "WARNING: Found orphan containers ([{}]) for this project. If you removed or renamed this service in your compose file, you can run this command with the --remove-orphans flag to clean it up.",
            names.join(" ")
        ));
    }
    Ok(())
}
