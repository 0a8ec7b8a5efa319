//! Checks whether a newly found build of an image is older than the one that a service runs. The check must work even
//! if the node that built the running image is down, was removed or no longer has it.

use skep_manager::ControlApi;
use skep_model::Timestamp;
use skep_model::node_images_and_volumes::{ImagesByNode, PinnedImageRef, normalise_image_name};
use skep_model::service::Service;
use skep_model::task::Task;
use std::sync::Arc;

/// Whether switching `service` to the image `found` would be a downgrade. `image` is the tag that the service uses. It
/// is a downgrade if `found` was given this tag earlier than the service's current image was. `tagged` lists the images
/// that now have the tag on each node.
pub(super) async fn is_downgrade(
    control: &ControlApi,
    service: &Service,
    image: &str,
    found: &PinnedImageRef,
    tagged: &ImagesByNode,
) -> bool {
    let Some(running) = current_image_pin_if_different(service, image, found) else { return false };
    if found.named_at < running.named_at.max(service.followed_build_at) {
        return true;
    }
    if running.named_at.is_set() {
        return false;
    }
    // Pins from before feature level 0.4 have no timestamp. The image's node may report one. Otherwise we only know
    // that it was tagged before the service was pinned.
    if found.named_at > earliest_time_service_used_image(service, running, &control.tasks_of_service(&service.id)) {
        return false;
    }
    if let Some(named_at) = when_running_image_was_tagged(tagged, running) {
        return found.named_at < named_at;
    }
    // A later build on the same node has taken over the tag.
    match control.images_by_node("").await {
        Ok(all) => when_running_image_was_tagged(&all, running).is_none_or(|named_at| found.named_at < named_at),
        Err(error) => {
            tracing::debug!(%error, service = service.spec.name, "cannot determine the age of a service's build");
            true
        }
    }
}

/// Returns the exact image that `service` currently runs. Returns `None` unless the service uses the tag `image` and
/// its current image differs from `found`, the newly found build.
fn current_image_pin_if_different<'a>(
    service: &'a Service,
    image: &str,
    found: &PinnedImageRef,
) -> Option<&'a PinnedImageRef> {
    let container = &service.spec.task.container;
    let is_same_tag = normalise_image_name(&container.image) == normalise_image_name(image);
    container.image_pin.as_ref().filter(|running| is_same_tag && running.content != found.content)
}

/// Returns the earliest time at which `service` is known to have used `running`, its current image.
fn earliest_time_service_used_image(service: &Service, running: &PinnedImageRef, tasks: &[Arc<Task>]) -> Timestamp {
    let with_pin = tasks.iter().filter(|task| task.spec.container.image_pin.as_ref() == Some(running));
    let updated = service.update_status.as_ref().map(|status| status.started_at);
    let created = (service.previous_spec.is_none() && updated.is_none()).then_some(service.meta.created_at);
    let times = with_pin.map(|task| task.meta.created_at).chain(updated).chain(created);
    times.filter(|at| at.is_set()).fold(service.meta.updated_at, Timestamp::min)
}

fn when_running_image_was_tagged(images_by_node: &ImagesByNode, running: &PinnedImageRef) -> Option<Timestamp> {
    let copies = images_by_node.values().flatten().filter(|held| held.id == running.id);
    copies.map(|held| held.named_at).filter(|at| at.is_set()).max()
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::node_images_and_volumes::ImageOnNode;

    fn pin(name: &str) -> PinnedImageRef {
        PinnedImageRef { id: name.into(), content: name.into(), ..PinnedImageRef::default() }
    }

    fn service() -> Service {
        let mut service = Service::default();
        service.spec.task.container.image = "web".into();
        service.spec.task.container.image_pin = Some(pin("running"));
        service.meta.created_at = Timestamp(1);
        service.meta.updated_at = Timestamp(9);
        service
    }

    #[test]
    fn only_other_builds_of_the_same_tag_are_compared() {
        let service = service();
        assert!(current_image_pin_if_different(&service, "web:latest", &pin("other")).is_some());
        assert!(current_image_pin_if_different(&service, "web:latest", &pin("running")).is_none());
        assert!(current_image_pin_if_different(&service, "web:1", &pin("other")).is_none());
    }

    #[test]
    fn a_pin_without_a_time_is_no_younger_than_its_first_task() {
        let mut service = service();
        assert_eq!(earliest_time_service_used_image(&service, &pin("running"), &[]), Timestamp(1));
        service.previous_spec = Some(Box::default());
        let task = |name: &str, at| {
            let mut task = Task::default();
            task.meta.created_at = Timestamp(at);
            Arc::make_mut(&mut task.spec).container.image_pin = Some(pin(name));
            Arc::new(task)
        };
        let tasks = [task("former", 2), task("running", 7), task("running", 5)];
        assert_eq!(earliest_time_service_used_image(&service, &pin("running"), &tasks), Timestamp(5));
        assert_eq!(earliest_time_service_used_image(&service, &pin("running"), &[]), Timestamp(9));
    }

    #[test]
    fn a_copy_does_not_determine_the_age_of_a_build() {
        let held = |at| vec![ImageOnNode { id: "running".into(), named_at: Timestamp(at), ..ImageOnNode::default() }];
        let mut images_by_node = ImagesByNode::from([("copy".into(), held(0))]);
        assert_eq!(when_running_image_was_tagged(&images_by_node, &pin("running")), None);
        images_by_node.insert("builder".into(), held(4));
        assert_eq!(when_running_image_was_tagged(&images_by_node, &pin("running")), Some(Timestamp(4)));
    }
}
