//! Before the deploy of a stack changes anything, brings its new images to the nodes, and checks that those can run them.

use crate::specs::images::has_fixed_image;
use crate::{Request, Result, Session};
use futures_util::future::try_join_all;
use http::Method;
use serde_json::json;
use skep_api_types::mount::Mount;
use skep_api_types::service::{Service, ServiceSpec};
use skep_settings::{AUTOSCALE_MAX, STACK_LABEL, STOPPED_REPLICAS};
use std::pin::pin;
use std::time::Duration;

/// A download that takes longer is shown, and again each time that it has taken twice as long.
const SLOW_DOWNLOAD: Duration = Duration::from_secs(3);

/// A service that is about to be created or updated.
pub struct Wanted<'a> {
    pub spec: &'a ServiceSpec,
    pub old: Option<&'a Service>,
    /// The value of `X-Registry-Auth`.
    pub registry_auth: Option<&'a str>,
}

/// Has one node download each image that the `services` will need from a registry and do not have yet.
///
/// # Errors
/// The first image that its node cannot get or run.
pub async fn download_images(session: &dyn Session, stack: &str, services: &[Wanted<'_>]) -> Result {
    let new = services.iter().filter(|wanted| wanted.needs_check());
    try_join_all(new.map(|wanted| download_and_say_so(session, stack, wanted))).await.map(drop)
}

impl Wanted<'_> {
    pub(crate) fn needs_check(&self) -> bool {
        let has_new_image = self.old_spec().is_none_or(|old| old.task_template.image() != self.image());
        self.needs_download() || (has_new_image && may_run(self.spec))
    }

    fn needs_download(&self) -> bool {
        needs_download(self.spec, self.old_spec())
    }

    fn old_spec(&self) -> Option<&ServiceSpec> {
        self.old.map(Service::spec_in_force)
    }

    fn image(&self) -> &str {
        self.spec.task_template.image()
    }
}

fn needs_download(spec: &ServiceSpec, old: Option<&ServiceSpec>) -> bool {
    let is_new = |image: &str| old.is_none_or(|old| pulled_images(old).all(|present| present != image));
    may_run(spec) && pulled_images(spec).any(is_new)
}

fn may_run(spec: &ServiceSpec) -> bool {
    let has_no_replicas = spec.mode.replicated.as_ref().is_some_and(|mode| mode.replicas == Some(0));
    !has_no_replicas || [STOPPED_REPLICAS, AUTOSCALE_MAX].iter().any(|label| spec.labels.contains_key(*label))
}

fn pulled_images(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    let own = (!has_fixed_image(spec)).then(|| spec.task_template.image());
    own.into_iter().chain(image_mounts(spec).map(|mount| mount.source.as_str()))
}

fn image_mounts(spec: &ServiceSpec) -> impl Iterator<Item = &Mount> {
    spec.task_template.mounts().iter().filter(|mount| mount.kind == "image")
}

async fn download_and_say_so(session: &dyn Session, stack: &str, wanted: &Wanted<'_>) -> Result {
    let name = &wanted.spec.name;
    let mut running = pin!(download(session, stack, wanted));
    let mut waited = Duration::ZERO;
    loop {
        let interval = waited.max(SLOW_DOWNLOAD);
        if let Ok(outcome) = tokio::time::timeout(interval, &mut running).await {
            return outcome.map_err(|error| error.context(format!("service {name}")));
        }
        waited += interval;
        let seconds = waited.as_secs();
        session.show_progress(format!("{name}: waiting for its image for {seconds} s; no service has changed yet"));
    }
}

async fn download(session: &dyn Session, stack: &str, wanted: &Wanted<'_>) -> Result {
    let Wanted { spec, registry_auth, .. } = *wanted;
    // The rest of the spec may name networks and secrets that do not exist yet.
    let container = json!({"Image": wanted.image(), "Mounts": image_mounts(spec).collect::<Vec<_>>()});
    let task = json!({"ContainerSpec": container, "Placement": spec.task_template.placement});
    let body = json!({"Name": spec.name, "Labels": {STACK_LABEL: stack}, "Mode": spec.mode, "TaskTemplate": task});
    let path = format!("/skep/images/download?hasImages={}", !wanted.needs_download());
    match session.request(Request { method: Method::POST, path: &path, registry_auth, body }).await {
        // A manager before 0.5 lacks the route. What an identity may do is decided when the service is deployed.
        Err(error) if matches!(error.status, Some(403 | 404)) => Ok(()),
        response => response.map(drop),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::decode_test_json;
    use serde_json::Value;

    fn spec(image: &str, mounted: &str, replicas: u64, labels: Value) -> ServiceSpec {
        let container = json!({"Image": image, "Mounts": [{"Type": "image", "Source": mounted}]});
        let mode = json!({"Replicated": {"Replicas": replicas}});
        decode_test_json(
            json!({"Name": "web", "Labels": labels, "Mode": mode, "TaskTemplate": {"ContainerSpec": container}}),
        )
    }

    #[test]
    fn only_images_that_are_new_and_will_run_are_downloaded() {
        let old = spec("app:1", "assets:1", 1, json!({}));
        for (new, expected) in [
            (spec("app:1", "assets:1", 3, json!({})), false),
            (spec("app:2", "assets:1", 1, json!({})), true),
            (spec("app:1", "assets:2", 1, json!({})), true),
            (spec("web:abababababab", "assets:1", 1, json!({})), false),
            (spec("app:2", "assets:1", 0, json!({})), false),
            (spec("app:2", "assets:1", 0, json!({STOPPED_REPLICAS: "1"})), true),
        ] {
            assert_eq!(needs_download(&new, Some(&old)), expected, "{new:?}");
        }
        assert!(needs_download(&old, None));
    }
}
