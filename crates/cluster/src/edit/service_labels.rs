//! Validates a service's `skep.*` labels against the swarm, and derives spec fields from them.

use super::invalid_argument_error;
use super::service_schedules::{should_honour_cronjob_labels, validate_cron_patterns};
use crate::cron_schedule::CronSchedule;
use crate::routes::references::validate_route_references;
use crate::store::Store;
use crate::{labels, routes};
use skep_model::host_privileges::GPU_RESOURCE;
use skep_model::https_routing::{HTTP_PORT, HTTPS_PORT, HttpsRoute};
use skep_model::job_schedule::{JobSchedule, SENT_AS_SERVICE};
use skep_model::network::Protocol;
use skep_model::service::{RestartCondition, Service, ServiceMode, ServiceSpec};
use skep_model::{Result, Timestamp};
use std::collections::BTreeSet;

/// Fills in the fields derived from a spec's labels. `present` is the service being updated, if any.
pub(super) fn fill_spec_from_labels(
    store: &Store,
    mut spec: ServiceSpec,
    present: Option<&Service>,
) -> Result<ServiceSpec> {
    labels::service::validate_labels(&spec.labels).map_err(invalid_argument_error)?;
    labels::routes::validate_new_hosts(&spec.labels, present.map(|service| &service.spec.labels))
        .map_err(invalid_argument_error)?;
    crate::standbys::validate_standby_settings(store, &spec).map_err(invalid_argument_error)?;
    crate::autoscaling::validate_autoscaling(&spec).map_err(invalid_argument_error)?;
    let access = labels::service::parse_host_privileges(&spec.labels).map_err(invalid_argument_error)?;
    let is_reachable = !spec.task.networks.is_empty()
        || !spec.endpoint.ports.is_empty()
        || labels::service::non_empty_label(&spec.labels, skep_settings::HTTPS).is_some();
    if access.has_no_network && is_reachable {
        return Err(invalid_argument_error(
            "the network mode none allows no networks, ports or routes: remove them, or the mode",
        ));
    }
    let reserved = &mut spec.task.resources.reserve_generic;
    reserved.remove(GPU_RESOURCE);
    reserved.extend((access.gpus > 0).then(|| (GPU_RESOURCE.to_owned(), access.gpus)));
    spec.task.container.host_access = access;
    let before = present.map(|present| &present.spec);
    spec.followed_nodes =
        labels::service::resolve_follow_tag_node_ids(store, &spec.labels, before).map_err(invalid_argument_error)?;
    validate_cron_patterns(&spec, before).map_err(invalid_argument_error)?;

    let is_scheduled = labels::service::non_empty_label(&spec.labels, labels::service::SCHEDULE).is_some();
    if should_honour_cronjob_labels(store, &spec, present) {
        if let ServiceMode::Replicated { .. } = spec.mode {
            let replicas = labels::service::parse_cronjob_labels(&spec.labels).1;
            spec.mode = ServiceMode::ReplicatedJob { max_concurrent: replicas, total_completions: replicas };
        }
        spec.update = None;
        spec.rollback = None;
        spec.left_out.insert(SENT_AS_SERVICE.to_owned());
    } else if !is_scheduled {
        return Ok(spec);
    } else if !spec.mode.is_job() {
        let label = labels::service::SCHEDULE;
        return Err(invalid_argument_error(format!(
            "label {label}: only jobs have a schedule: use the mode replicated-job or global-job"
        )));
    }
    // The default policy would retry a failing run forever and block all later runs.
    if spec.left_out.contains("RestartPolicy") {
        spec.task.restart.condition = RestartCondition::None;
    }
    Ok(spec)
}

/// Updates a service's schedule from its labels, keeping its run history.
pub(super) fn set_schedule_from_labels(service: &mut Service, now: Timestamp) -> Result<()> {
    let spec = &service.spec;
    let of_cronjob =
        || spec.left_out.contains(SENT_AS_SERVICE).then(|| labels::service::parse_cronjob_labels(&spec.labels).0);
    let wanted = labels::service::parse_schedule(&spec.labels).map_err(invalid_argument_error)?.or_else(of_cronjob);
    let (Some(wanted), before) = (wanted, service.schedule.take().unwrap_or_default()) else { return Ok(()) };
    let wrong = |reason: String| invalid_argument_error(format!("schedule of service {}: {reason}", spec.name));
    let next = if (&wanted.pattern, &wanted.zone) == (&before.pattern, &before.zone) {
        before.next
    } else if wanted.pattern.is_empty() {
        Timestamp::NEVER
    } else {
        // This manager's clock may be behind that of the leader that started the last run.
        let from = before.runs.last().map_or(now, |last| last.due.max(now));
        let next = CronSchedule::parse(&wanted.pattern, &wanted.zone).map_err(wrong)?.next_run_after(from);
        next.ok_or_else(|| wrong(format!("{:?} names no time that will come", wanted.pattern)))?
    };
    service.schedule = Some(JobSchedule { next, queued: before.queued, runs: before.runs, ..wanted });
    Ok(())
}

/// Checks that the secrets named in a service's labels exist, and that no other service uses its HTTPS routes or
/// conflicts with it over the HTTPS proxy's ports.
pub(super) fn validate_secrets_and_routes(store: &Store, service: &Service) -> Result<()> {
    let given = &service.spec.labels;
    if let Some(name) = labels::service::referenced_secret_names(given)
        .find(|name| labels::references::find_referenced_secret(store, service, name).is_none())
    {
        return Err(invalid_argument_error(format!("secret not found: {name}")));
    }
    if let Some(cluster) = store.cluster() {
        crate::backups::swarm_plan::require_own_password(store, &cluster.spec.labels, service)
            .map_err(invalid_argument_error)?;
    }
    validate_route_references(store, service).map_err(invalid_argument_error)?;
    reject_route_conflicts(store, service)
}

pub(super) fn reject_route_conflicts(store: &Store, service: &Service) -> Result<()> {
    let routes = HttpsRoute::from_labels(&service.spec.labels).map_err(invalid_argument_error)?;
    let mut places = BTreeSet::new();
    if let Some(HttpsRoute { host, path, .. }) = routes.iter().find(|route| !places.insert((&route.host, &route.path)))
    {
        return Err(invalid_argument_error(format!("HTTPS route {host}{path} is given more than once")));
    }
    if routes.is_empty() && port_conflicting_with_https_proxy(service).is_none() {
        return Ok(());
    }
    let others =
        || store.services().filter(|other| other.id != service.id && !other.pending_delete).map(|other| &**other);
    for other in others() {
        if let Some(HttpsRoute { host, path, .. }) =
            routes::table::service_https_routes(other).iter().find(|route| places.contains(&(&route.host, &route.path)))
        {
            return Err(invalid_argument_error(format!(
                "HTTPS route {host}{path} is already in use by service '{}'",
                other.spec.name
            )));
        }
    }
    let routed =
        if routes.is_empty() { others().find(|other| routes::table::has_https_routes(other)) } else { Some(service) };
    match (
        routed,
        others().chain([service]).find_map(|service| Some((service, port_conflicting_with_https_proxy(service)?))),
    ) {
        (Some(routed), Some((publishing, port))) => Err(invalid_argument_error(format!(
            "service '{}' publishes port {port}, which every node needs for the HTTPS routes of service '{}': \
             publish another port, or route both by host name",
            publishing.spec.name, routed.spec.name
        ))),
        _ => Ok(()),
    }
}

fn port_conflicting_with_https_proxy(service: &Service) -> Option<u16> {
    let tcp = service.spec.endpoint.ports.iter().filter(|port| port.protocol == Protocol::Tcp);
    tcp.map(|port| port.published_port).find(|port| [HTTP_PORT, HTTPS_PORT].contains(port))
}

#[cfg(test)]
mod tests {
    use crate::testing::{TestCluster, replicated_spec};

    #[test]
    fn a_worker_cannot_take_the_place_of_a_followed_node_by_its_host_name() {
        let mut world = TestCluster::with_current_version_nodes(3);
        let following = |name: &str, nodes: &str| {
            let mut spec = replicated_spec(name, 1);
            let labels = [("skep.follow-tag", "5m"), ("skep.follow-tag-nodes", nodes)];
            spec.labels.extend(labels.map(|(key, value)| (key.to_owned(), value.to_owned())));
            spec
        };
        world.change_node_description("n2", |node| node.hostname = "ci".into());
        let id = world.create_service(following("web", "ci"));
        assert!(
            world
                .try_create_service(following("a", "ci,other"))
                .unwrap_err()
                .message
                .contains("there is no node other")
        );
        world.change_node_description("n3", |node| node.hostname = "ci".into());
        assert!(world.try_create_service(following("b", "ci")).unwrap_err().message.contains("several nodes"));
        world.change_node_description("n2", |node| node.hostname = "renamed".into());
        world.update_service(&id, |web| web.followed_nodes.clear());
        assert_eq!(world.store.service(id.as_str()).unwrap().spec.followed_nodes, [("ci".into(), "n2".into())].into());
    }
}
