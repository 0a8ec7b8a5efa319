//! Builds, pulls and pushes the images of services.

use super::build::ServiceImageBuilder;
use super::build_and_push::push_service_image;
use super::progress::{self, print_message};
use super::{ProjectContext, dependency_order};
use crate::client::encode_path_segment;
use crate::cmd::pull_push;
use crate::flags::compose::{ComposeBuildFlags, ContainerCreationFlags, PullFlags, PushFlags};
use crate::{Client, CommandError, CommandResult};
use anyhow::anyhow;
use chrono::{DateTime, Utc};
use skep_api_types::image::ImageDetails;
use skep_compose::LocalService;
use skep_units::duration;
use std::collections::BTreeMap;
use std::time::Duration;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// A locally available image.
#[derive(Debug, Clone, Default)]
pub(super) struct LocalImage {
    pub(super) id: String,
    /// The paths of the image's volumes.
    pub(super) volumes: Vec<String>,
    /// When the image was last pulled or built, if the daemon knows.
    tagged: Option<DateTime<Utc>>,
}

/// What must be done to get an image before containers can be created from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ImageAction {
    Nothing,
    Build,
    Pull,
}

/// Builds or pulls the services' images as needed, and returns them by service name.
///
/// # Errors
/// An image is missing, and building or pulling it is either disabled or fails.
pub(super) async fn ensure_images(
    context: &ProjectContext<'_>,
    services: &[&LocalService],
    making: &ContainerCreationFlags,
) -> CommandResult<BTreeMap<String, LocalImage>> {
    let pull = making.pull.as_deref().unwrap_or_default();
    if !matches!(pull, "" | "always" | "missing" | "never" | "build") {
        return Err(anyhow!("invalid --pull option \"{pull}\": always, missing or never").into());
    }
    let mut images = BTreeMap::new();
    // Several services may share an image, which is fetched once.
    let mut done: BTreeMap<&str, LocalImage> = BTreeMap::new();
    let flags = ComposeBuildFlags { quiet: making.quiet_build, ..ComposeBuildFlags::default() };
    let mut builds = ServiceImageBuilder::new(context, &flags);
    for service in services {
        if let Some(image) = done.get(service.image.as_str()).filter(|_| service.build.is_none()) {
            images.insert(service.key.clone(), image.clone());
            continue;
        }
        let present = find_image(context.client, &service.image).await?;
        match (choose_build_or_pull(service, pull, making, present.as_ref(), Utc::now()), context.is_dry_run()) {
            (ImageAction::Nothing, _) => {}
            (ImageAction::Build, true) => progress::report_status("Image", &service.image, "Build"),
            (ImageAction::Pull, true) => progress::report_status("Image", &service.image, "Pull"),
            (ImageAction::Build, false) => builds.build_with_dependencies(service).await?,
            (ImageAction::Pull, false) => match pull_service_image(context.client, service, making.quiet_pull).await {
                // If a periodic refresh fails, keep using the older image.
                Err(failure) if present.is_some() && max_image_age(&service.pull_policy).is_some() => {
                    print_message(&format!("WARNING: image {} is not refreshed: {failure}", service.image));
                }
                other => other?,
            },
        }
        let image = match find_image(context.client, &service.image).await? {
            Some(image) => image,
            None if context.is_dry_run() => continue,
            None => return Err(anyhow!("No such image: {}", pull_push::with_default_tag(&service.image)).into()),
        };
        done.insert(&service.image, image.clone());
        images.insert(service.key.clone(), image);
    }
    Ok(images)
}

/// Decides whether `up` builds an image, pulls it or does nothing.
fn choose_build_or_pull(
    service: &LocalService,
    pull: &str,
    making: &ContainerCreationFlags,
    present: Option<&LocalImage>,
    now: DateTime<Utc>,
) -> ImageAction {
    let policy = if pull.is_empty() { service.pull_policy.as_str() } else { pull };
    let may_build = service.build.is_some() && !making.no_build;
    let is_old = |image: &LocalImage, limit: Duration| {
        image.tagged.is_none_or(|at| (now - at).to_std().is_ok_and(|age| age >= limit))
    };
    match policy {
        _ if may_build && (making.build || policy == "build") => ImageAction::Build,
        "always" if service.build.is_none() => ImageAction::Pull,
        _ => match (present, max_image_age(policy)) {
            (Some(image), Some(limit)) if service.build.is_none() && is_old(image, limit) => ImageAction::Pull,
            (Some(_), _) => ImageAction::Nothing,
            // A missing image that can be built is not looked up in a registry.
            (None, _) if may_build => ImageAction::Build,
            (None, _) if policy == "never" || service.build.is_some() => ImageAction::Nothing,
            (None, _) => ImageAction::Pull,
        },
    }
}

/// Returns the maximum image age for a pull policy such as `daily` or `every_1d12h`.
fn max_image_age(policy: &str) -> Option<Duration> {
    match policy {
        "daily" => Some(DAY),
        "weekly" => Some(7 * DAY),
        policy => parse_duration(policy.strip_prefix("every_")?),
    }
}

/// Parses a positive duration such as `1w2d` or `12h`.
fn parse_duration(text: &str) -> Option<Duration> {
    let nanoseconds = duration::parse_ns_with_days(text).filter(|nanoseconds| *nanoseconds > 0)?;
    Some(Duration::from_nanos(nanoseconds.unsigned_abs()))
}

/// Inspects a local image. Returns `None` if it does not exist.
async fn find_image(client: &Client, image: &str) -> CommandResult<Option<LocalImage>> {
    match client.get_decoded::<ImageDetails>(&format!("/images/{}/json", encode_path_segment(image))).await {
        Ok(found) => Ok(Some(LocalImage {
            id: found.id,
            volumes: found.config.volumes.unwrap_or_default().into_keys().collect(),
            tagged: parse_last_tag_time(&found.metadata.last_tag_time),
        })),
        Err(CommandError::Api(error)) if error.status == 404 => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// Parses `LastTagTime`. Returns `None` for year 1, which the daemon uses for "unknown".
fn parse_last_tag_time(time: &str) -> Option<DateTime<Utc>> {
    let at = DateTime::parse_from_rfc3339(time).ok()?.with_timezone(&Utc);
    (at.timestamp() > 0).then_some(at)
}

pub(super) async fn pull_service_images(context: &ProjectContext<'_>, flags: &PullFlags) -> CommandResult {
    if !matches!(flags.policy.as_str(), "always" | "missing") {
        return Err(anyhow!("invalid --policy \"{}\": missing or always", flags.policy).into());
    }
    let files = context.compose_files()?;
    let chosen = dependency_order::select_services(&files.local.services, &flags.services, flags.include_deps)?;
    let mut failed = false;
    let mut done = Vec::new();
    for service in context.services().iter().filter(|service| chosen.contains(&service.key)) {
        if done.contains(&&service.image) {
            continue;
        }
        done.push(&service.image);
        let built = service.build.is_some();
        if built && (flags.ignore_buildable || context.has_default_image_name(service)) {
            progress::report_status("Service", &service.key, "Skipped - No image to be pulled");
            continue;
        }
        if flags.policy == "missing" && find_image(context.client, &service.image).await?.is_some() {
            progress::report_status("Service", &service.key, "Skipped - Image is already present locally");
            continue;
        }
        if context.is_dry_run() {
            progress::report_status("Image", &service.image, "Pull");
            continue;
        }
        match pull_service_image(context.client, service, flags.quiet).await {
            Ok(()) => {}
            Err(failure) if built => {
                progress::report_status(
                    "Service",
                    &service.key,
                    "Warning - some service image(s) must be built from source",
                );
                print_message(&format!("WARNING: {failure}"));
            }
            Err(failure) if flags.ignore_pull_failures => print_message(&format!("WARNING: {failure}")),
            Err(failure) => {
                print_message(&failure.to_string());
                failed = true;
            }
        }
    }
    if failed { Err(CommandError::Code(1)) } else { Ok(()) }
}

async fn pull_service_image(client: &Client, service: &LocalService, quiet: bool) -> CommandResult {
    let quiet = quiet || !crate::terminal::output_is_terminal();
    if quiet {
        progress::report_status("Image", &service.image, "Pulling");
    } else {
        progress::end_live_display_and_report("Image", &service.image, "Pulling");
    }
    pull_push::pull_with_stderr_progress(client, &service.image, &service.platform, quiet).await?;
    progress::report_status("Image", &service.image, "Pulled");
    Ok(())
}

pub(super) async fn push_service_images(context: &ProjectContext<'_>, flags: &PushFlags) -> CommandResult {
    let files = context.compose_files()?;
    let chosen = dependency_order::select_services(&files.local.services, &flags.services, flags.include_deps)?;
    for service in context.services().iter().filter(|service| chosen.contains(&service.key)) {
        // Only push images that the project builds.
        if service.build.is_none() {
            continue;
        }
        if context.is_dry_run() {
            progress::report_status("Image", &service.image, "Push");
            continue;
        }
        match push_service_image(context.client, service, flags.quiet).await {
            Err(failure) if flags.ignore_push_failures => print_message(&format!("WARNING: {failure}")),
            other => other?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_compose::BuildSpec;

    fn service(built: bool, pull_policy: &str) -> LocalService {
        LocalService {
            key: "web".into(),
            image: "web".into(),
            build: built.then(BuildSpec::default),
            pull_policy: pull_policy.into(),
            ..LocalService::default()
        }
    }

    #[test]
    fn what_can_be_built_is_built_and_the_rest_pulled() {
        let check = |built: bool, policy: &str, pull: &str, build: bool, present: bool, expect: ImageAction| {
            let making = ContainerCreationFlags { build, ..ContainerCreationFlags::default() };
            let image = present.then(LocalImage::default);
            assert_eq!(
                choose_build_or_pull(&service(built, policy), pull, &making, image.as_ref(), Utc::now()),
                expect,
                "{built} {policy} {pull} {build} {present}"
            );
        };
        check(true, "", "", false, false, ImageAction::Build);
        check(true, "", "", false, true, ImageAction::Nothing);
        check(true, "", "", true, true, ImageAction::Build);
        check(true, "build", "", false, true, ImageAction::Build);
        check(true, "", "always", false, true, ImageAction::Nothing);
        check(false, "", "", false, false, ImageAction::Pull);
        check(false, "", "", false, true, ImageAction::Nothing);
        check(false, "always", "", false, true, ImageAction::Pull);
        check(false, "", "always", true, true, ImageAction::Pull);
        check(false, "never", "", false, false, ImageAction::Nothing);
        check(false, "always", "never", false, true, ImageAction::Nothing);
    }

    #[test]
    fn an_image_that_became_too_old_is_pulled_again() {
        let check = |policy: &str, hours: i64, expect: ImageAction| {
            let now = Utc::now();
            let image = LocalImage { tagged: Some(now - chrono::Duration::hours(hours)), ..LocalImage::default() };
            let found = choose_build_or_pull(
                &service(false, policy),
                "",
                &ContainerCreationFlags::default(),
                Some(&image),
                now,
            );
            assert_eq!(found, expect, "{policy} after {hours} hours");
        };
        check("daily", 23, ImageAction::Nothing);
        check("daily", 25, ImageAction::Pull);
        check("weekly", 25, ImageAction::Nothing);
        check("weekly", 7 * 24 + 1, ImageAction::Pull);
        check("every_12h", 11, ImageAction::Nothing);
        check("every_12h", 12, ImageAction::Pull);
        check("every_1d12h", 25, ImageAction::Nothing);
        check("refresh", 1000, ImageAction::Nothing);
        // The tag time is in the future because the clock was wrong.
        check("daily", -5, ImageAction::Nothing);
        assert_eq!(parse_last_tag_time("0001-01-01T00:00:00Z"), None);
        assert_eq!((parse_duration("12"), parse_duration("h"), parse_duration("0s")), (None, None, None));
    }
}
