//! The owners of objects, and collisions between the names of stacks.

use super::ControlApi;
use skep_cluster::access::{self, OwnedObject};
use skep_cluster::edit;
use skep_cluster::store_command::{Object, Write};
use skep_model::Result;
use skep_model::access::Grant;
use skep_model::node_images_and_volumes::normalise_image_name;
use skep_model::service::{Service, ServiceSpec};
use std::collections::{BTreeMap, BTreeSet};

impl ControlApi {
    /// Refuses a deploy of `stack` whose generated names are another stack's. The names of networks, secrets and
    /// configs are full ones, without those of external objects.
    pub fn require_no_name_collision(
        &self,
        stack: &str,
        services: &[ServiceSpec],
        networks: &[String],
        secrets: &[String],
        configs: &[String],
    ) -> Result<()> {
        access::require_no_name_collision(&self.store_snapshot(), stack, services, networks, secrets, configs)
    }

    pub fn owned_objects(&self) -> BTreeSet<OwnedObject> {
        access::list_owned(&self.store_snapshot())
    }

    /// Gives an object to `stack`, or takes it back. Returns warnings.
    pub async fn set_owner(&self, kind: &str, name: &str, stack: Option<&str>) -> Result<Vec<String>> {
        self.commit_user_request(|store, _, _| access::set_owner(store, kind, name, stack)).await
    }

    /// Shares a network with `stack`, or ends that. Returns warnings.
    pub async fn set_network_sharing(&self, name: &str, stack: &str, is_shared: bool) -> Result<Vec<String>> {
        self.commit_user_request(|store, _, _| access::set_network_sharing(store, name, stack, is_shared)).await
    }

    /// Gives a volume to the stack in its `labels`, if that has identities. Otherwise it needs no leader.
    pub async fn give_labelled_volume(&self, name: &str, labels: &BTreeMap<String, String>) -> Result<()> {
        if access::give_labelled_volume(&self.store_snapshot(), name, labels).is_empty() {
            return Ok(());
        }
        self.commit_user_request(|store, _, _| Ok(((), access::give_labelled_volume(store, name, labels)))).await
    }

    /// Checks and records the name of an image that an administrator builds for `stack`.
    pub async fn claim_built_image(&self, stack: &str, image: &str) -> Result<()> {
        if access::claim_built_image(&self.store_snapshot(), stack, image).is_ok_and(|writes| writes.is_empty()) {
            return Ok(());
        }
        self.commit_user_request(|store, _, _| Ok(((), access::claim_built_image(store, stack, image)?))).await
    }

    pub fn require_removable_volume(&self, grant: &Grant, name: &str) -> Result<()> {
        access::require_removable_volume(&self.store_snapshot(), grant, name)
    }

    /// Returns the name of a service of any stack whose spec has this image name.
    pub fn service_that_runs_image(&self, image: &str) -> Option<String> {
        let name = normalise_image_name(image);
        let runs_it = |spec: &&ServiceSpec| normalise_image_name(&spec.task.container.image) == name;
        self.with_all_rights()
            .services()
            .iter()
            .map(|service| &service.spec)
            .find(runs_it)
            .map(|spec| spec.name.clone())
    }

    /// Warns an administrator of identities that could update the service `before`, and no longer can.
    pub fn lost_reach_warnings(&self, before: &Service) -> Vec<String> {
        if self.limits.is_some() { Vec::new() } else { access::lost_reach_warnings(&self.store_snapshot(), before) }
    }

    /// Whether an update to `spec`, as a client sends it, would store the spec that the service has.
    pub fn is_same_spec(&self, present: &Service, mut spec: ServiceSpec) -> bool {
        spec.task.container.image_pin.clone_from(&present.spec.task.container.image_pin);
        spec.left_out.clone_from(&present.spec.left_out);
        let writes = edit::update_service(
            &self.store_snapshot(),
            &present.id,
            present.meta.version,
            spec,
            false,
            skep_os::now(),
        );
        matches!(writes.as_deref(), Ok([Write::Put { object: Object::Service(new), .. }]) if new.spec == present.spec)
    }
}
