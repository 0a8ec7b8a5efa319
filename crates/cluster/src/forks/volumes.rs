//! Finds the copy of a volume that a fork must start from.

use crate::store::Store;
use crate::volumes::{VolumeAvailability, volume_availability};
use skep_model::id::NodeId;
use skep_model::task::TaskState;
use skep_model::volume::Volume;
use skep_model::volume_mounts::volume_of_first_replica;
use skep_model::{Error, Result, Timestamp};

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SourceVolume {
    pub node: NodeId,
    pub name: String,
    /// Tells the current copy from another one of that name.
    pub created: Timestamp,
    pub name_in_fork: String,
}

/// Finds the volume of the first replica. `source` and `target` are the service and the volume in the source and in the
/// fork; the volumes' names may be templates. Returns `None` if no task has created the volume yet.
///
/// # Errors
/// The volume is out of reach, so that the fork would start without its data.
pub fn find_source_volume(store: &Store, source: (&str, &str), target: (&str, &str)) -> Result<Option<SourceVolume>> {
    let (service_name, template) = source;
    let removed = || Error::conflict(format!("service {service_name} was removed: try again"));
    let service = store.service_by_name(service_name).ok_or_else(removed)?;
    let render_name = |(name, template)| volume_of_first_replica(name, &service.spec.labels, template);
    let name = render_name(source);
    let uncopyable = |reason: &str| {
        Error::invalid(format!(
            "volume {name} of service {service_name} cannot be copied, because {reason}: give the service the setting \
             fork-replace: TARGET=empty"
        ))
    };
    if name.contains("{{") || template.contains(".Service.ID") || template.contains(".Service.Labels") {
        return Err(uncopyable("its name depends on more than the service's name and the replica"));
    }
    let first_slot = |record: &Volume| record.users.get(service_name)?.first().copied();
    let record = store.volumes_by_name(&name).min_by_key(|it| first_slot(it).unwrap_or(u64::MAX));
    let Some(record) = record.filter(|record| volume_availability(store, record) != VolumeAvailability::NotCreated)
    else {
        let has_run = store.tasks_of_service(service.id.as_str()).any(|task| task.status.state == TaskState::Running);
        return if has_run { Err(uncopyable("no node has reported it on its own disk")) } else { Ok(None) };
    };
    if volume_availability(store, record) != VolumeAvailability::Present {
        return Err(Error::conflict(format!(
            "volume {name} is not available on node {}: see skep service why {service_name}",
            record.hostname
        )));
    }
    let name_in_fork = render_name(target);
    Ok(Some(SourceVolume { node: record.node.clone(), name, created: record.copy, name_in_fork }))
}
