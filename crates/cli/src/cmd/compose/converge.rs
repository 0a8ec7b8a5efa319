//! Converges a project to its desired state: inspects the current state, plans the changes, announces them and applies
//! them.

use super::make::{self, Manner};
use super::objects::Fate;
use super::order::{self, able};
use super::plan::{self, Net, Recreate, Step, Wish, Work};
use super::renew::{self, Objects};
use super::seen::{self, Seen};
use super::{Context, body, images, labels, progress, sharing, stopping};
use crate::Outcome;
use crate::flags::compose::Making;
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
    pub(super) making: Making,
}

/// Creates or updates the project's networks, volumes, images and containers without starting anything. Returns the
/// keys of the selected services.
///
/// # Errors
/// Stops at the first failure. Objects created before it are kept.
pub(super) async fn bring_about(context: &Context<'_>, options: &Options) -> Outcome<BTreeSet<String>> {
    let files = context.files()?;
    let chosen = order::select(&files.local.services, &options.named, !options.no_deps)?;
    let scales = plan::scales(&options.making.scale)?;
    if let Some(unknown) = scales.keys().find(|key| context.service(key).is_none()) {
        return Err(anyhow!("no such service: {unknown}").into());
    }
    let services: Vec<&LocalService> = context.services().iter().filter(|one| chosen.contains(&one.key)).collect();
    able(&services)?;
    let images = images::ensure(context, &services, &options.making).await?;
    let mut seen = context.seen().await?;
    orphans(context, &seen, options).await?;
    let sharing = services.iter().filter(|one| !body::shared_services(&one.body).is_empty() || shares_others(one));
    seen::find_shares(context.client, &mut seen, &sharing.map(|one| one.key.clone()).collect()).await?;
    let objects = renew::look(context, &seen, &chosen, options.making.yes).await?;
    let wishes: Vec<Wish> = services
        .iter()
        .map(|service| {
            let image = images.get(&service.key);
            let scale = scales.get(&service.key).copied().unwrap_or(service.scale);
            wish(context, service, options, image, scale, &objects)
        })
        .collect();
    let works = plan::project(&wishes, &seen);
    announce(context, &objects, &works);
    warn_of_left_behind(&chosen, &works, context, &seen);
    if context.is_dry() {
        let idle = seen.iter().filter(|one| chosen.contains(&one.service) && !one.one_off && !one.runs());
        let stays = |one: &&Seen| !works.iter().flat_map(|work| &work.steps).any(|step| step.concerns(&one.id));
        idle.filter(stays).for_each(|one| progress::say("Container", &one.name, "Start"));
        return Ok(chosen);
    }
    let former = renew::make(context, &objects, &works, &seen, options.timeout).await?;
    let mut needs = order::needs_of_services(&files.local.services);
    needs.retain(|key, _| chosen.contains(key));
    for wave in order::waves(&needs) {
        // List again, because this wave may need the IDs of containers just created.
        let seen = context.seen().await?;
        let works = works.iter().filter(|work| wave.contains(&work.service));
        let of_wave: Vec<(&LocalService, &Work)> =
            works.filter_map(|work| Some((context.service(&work.service)?, work))).collect();
        try_join_all(of_wave.into_iter().map(|(service, work)| {
            let image = images.get(&service.key);
            let (renew_volumes, timeout) = (options.renew_volumes, options.timeout);
            let manner = Manner { service, image, renew_volumes, timeout, former: &former };
            let seen = &seen;
            async move { make::steps(context, &manner, &work.steps, seen).await }
        }))
        .await?;
    }
    renew::remove_outdated(context, &objects).await?;
    Ok(chosen)
}

/// Whether a service shares namespaces or volumes with a container outside the project.
fn shares_others(service: &LocalService) -> bool {
    !sharing::shared_containers(&service.body).is_empty()
}

fn wish(
    context: &Context<'_>,
    service: &LocalService,
    options: &Options,
    image: Option<&Image>,
    scale: u64,
    objects: &Objects<'_>,
) -> Wish {
    let named = options.named.is_empty() || options.named.contains(&service.key);
    let recreate = match (&options.making, named) {
        (making, true) if making.force_recreate => Recreate::Always,
        (making, _) if making.no_recreate => Recreate::Never,
        (_, false) if options.recreate_deps => Recreate::Always,
        _ => Recreate::Changed,
    };
    let mut follows = body::linked_services(&service.body);
    follows.extend(service.depends_on.iter().filter(|wish| wish.restart).map(|wish| wish.service.clone()));
    let connected = service.body["NetworkingConfig"]["EndpointsConfig"].as_object().into_iter().flatten();
    let networks = connected.filter_map(|(name, _)| Some((name.clone(), objects.net(name)?)));
    Wish {
        project: context.name().to_owned(),
        service: service.key.clone(),
        separator: context.separator(),
        container_name: service.container_name.clone(),
        hashes: [labels::hash(service), labels::former_hash(service)],
        image_id: image.map(|image| image.id.clone()).unwrap_or_default(),
        scale,
        recreate,
        networks: networks.collect::<BTreeMap<String, Net>>(),
        volumes: body::named_volumes(&service.body),
        renewed_volumes: objects.renewed_volumes(),
        shares: body::shared_services(&service.body),
        follows,
    }
}

/// Prints what will be replaced and why. In a dry run, prints all planned steps.
fn announce(context: &Context<'_>, objects: &Objects<'_>, works: &[Work]) {
    let is_dry = context.is_dry();
    for (kind, name, fate) in objects.fates() {
        match fate {
            Fate::Changed => progress::lead_in(kind, &name, "Recreate: its definition changed"),
            Fate::Made if is_dry => progress::lead_in(kind, &name, "Create"),
            Fate::Made | Fate::Stays => {}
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
        progress::lead_in("Container", name, &what);
    }
}

/// Warns about unselected services that share namespaces or volumes with a container that is being replaced.
fn warn_of_left_behind(chosen: &BTreeSet<String>, works: &[Work], context: &Context<'_>, seen: &[Seen]) {
    let is_replaced = |key: &String| {
        let steps = works.iter().filter(|work| work.service == *key).flat_map(|work| &work.steps);
        steps.into_iter().any(|step| matches!(step, Step::Replace { .. }))
    };
    for service in context.services().iter().filter(|service| !chosen.contains(&service.key)) {
        let shared = body::shared_services(&service.body);
        let Some(replaced) = shared.iter().find(|key| is_replaced(key)) else { continue };
        if seen.iter().any(|one| one.service == service.key && one.runs()) {
            progress::note(&format!(
                "WARNING: service {} stays in what the old container of {replaced} had: name it as well, or run the command on the whole project",
                service.key
            ));
        }
    }
}

async fn orphans(context: &Context<'_>, seen: &[Seen], options: &Options) -> Outcome {
    let orphans = plan::orphans(&context.known(), seen);
    if orphans.is_empty() {
        return Ok(());
    }
    let settings = &context.loaded.settings;
    if options.making.remove_orphans || settings.is_on("COMPOSE_REMOVE_ORPHANS") {
        return stopping::stop_and_remove(context, &orphans, options.timeout, false).await;
    }
    if !settings.is_on("COMPOSE_IGNORE_ORPHANS") {
        let names: Vec<&str> = orphans.iter().map(|one| one.name.as_str()).collect();
        progress::note(&format!(
            "WARNING: Found orphan containers ([{}]) for this project. If you removed or renamed this service in your compose file, you can run this command with the --remove-orphans flag to clean it up.",
            names.join(" ")
        ));
    }
    Ok(())
}
