//! Hands what a removed service knew about its backup destination to the next service of that name. Otherwise removing
//! and deploying a stack would accept the mount point of a missing disk.

use crate::labels::service::parse_backup_plan;
use crate::plan::draft_plan::DraftPlan;
use skep_model::backup_status::KnownDestinations;
use skep_model::service::Service;

/// For how many removed services the destinations are kept.
const REMOVED_SERVICES_MAX: usize = 500;

/// Keeps the destinations of a service that is being removed.
pub(crate) fn keep_backup_destinations(draft: &mut DraftPlan<'_>, service: &Service) {
    let Some(own) = own_destinations(service).filter(|own| !own.places.is_empty()) else { return };
    let name = &service.spec.name;
    draft.edit_cluster(|cluster| {
        let removed = &mut cluster.backups.of_removed_services;
        if removed.len() >= REMOVED_SERVICES_MAX && !removed.contains_key(name) {
            removed.pop_first();
        }
        removed.insert(name.clone(), own.clone());
    });
}

fn own_destinations(service: &Service) -> Option<&KnownDestinations> {
    service.backup.as_ref()?.destinations.as_ref()
}

pub(crate) fn inherit_backup_destinations(draft: &mut DraftPlan<'_>, service: &Service) {
    let Some(own) = own_destinations(service) else { return };
    let name = &service.spec.name;
    let earlier = draft.store.cluster().and_then(|cluster| cluster.backups.of_removed_services.get(name)).cloned();
    let Some(mut earlier) = earlier else { return };
    let Ok(Some(plan)) = parse_backup_plan(&service.spec.labels) else { return };
    earlier.places.retain(|place| place.location.starts_with(plan.to.trim_end_matches('/')));
    draft.edit_cluster(|cluster| _ = cluster.backups.of_removed_services.remove(name));
    if own.places.is_empty() {
        draft.edit_service(service.id.as_str(), |service| {
            service.backup.get_or_insert_default().destinations = Some(earlier);
        });
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::TestCluster;
    use crate::volume_test_helpers::{spec_with_label, spec_with_volumes};
    use crate::{Object, Write};
    use skep_model::backup_status::KnownDestination;
    use skep_model::service::Service;

    #[test]
    fn a_service_that_is_created_again_expects_the_same_disk_at_the_same_destination() {
        for (to, expected) in [("/mnt/backups", Some("disk")), ("/mnt/other", None)] {
            let spec = |to| {
                let spec = spec_with_label(spec_with_volumes("db", 1, &["data"]), "skep.backup", "@daily");
                spec_with_label(spec, "skep.backup-to", to)
            };
            let mut world = TestCluster::with_current_version_nodes(1);
            let id = world.create_service(spec("/mnt/backups"));
            world.run_with_volumes_until_idle();
            let mut service = Service::clone(world.store.service(id.as_str()).unwrap());
            let (location, node) = ("/mnt/backups/db", "n1".into());
            let place = KnownDestination { location: location.into(), node, id: "disk".into(), ..Default::default() };
            service.backup.as_mut().unwrap().destinations.as_mut().unwrap().record(place);
            world.apply_writes(vec![Write::put(Object::Service(service.into()))]).unwrap();
            world.remove_service(&id);
            world.run_with_volumes_until_idle();

            let id = world.create_service(spec(to));
            world.run_with_volumes_until_idle();
            let status = world.store.service(id.as_str()).unwrap().backup.as_ref().unwrap();
            assert_eq!(status.destinations.as_ref().unwrap().id_at(location, &"n1".into()), expected);
        }
    }
}
