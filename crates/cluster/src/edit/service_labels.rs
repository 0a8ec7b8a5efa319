//! Validates a service's `skep.*` labels against the swarm, and derives spec fields from them.

use super::invalid;
use super::service_schedules::{check_cron_patterns, is_cronjob};
use crate::store::Store;
use crate::timetable::Timetable;
use crate::{https, labels};
use skep_model::host_access::GPU_RESOURCE;
use skep_model::https::{HTTP_PORT, HTTPS_PORT, Route, SECRET_LABEL};
use skep_model::network::Protocol;
use skep_model::schedule::{SENT_AS_SERVICE, Schedule};
use skep_model::service::{RestartCondition, Service, ServiceMode, ServiceSpec};
use skep_model::{Result, Timestamp};
use std::collections::BTreeSet;

/// Fills in the fields derived from a spec's labels. `present` is the service being updated, if any.
pub(super) fn derive(store: &Store, mut spec: ServiceSpec, present: Option<&Service>) -> Result<ServiceSpec> {
    labels::check(&spec.labels).map_err(invalid)?;
    let access = labels::host_access(&spec.labels).map_err(invalid)?;
    let reserved = &mut spec.task.resources.reserve_generic;
    reserved.remove(GPU_RESOURCE);
    reserved.extend((access.gpus > 0).then(|| (GPU_RESOURCE.to_owned(), access.gpus)));
    spec.task.container.host_access = access;
    let before = present.map(|present| &present.spec);
    spec.followed_nodes = labels::followed_nodes(store, &spec.labels, before).map_err(invalid)?;
    check_cron_patterns(&spec, before).map_err(invalid)?;

    let is_scheduled = labels::get(&spec.labels, labels::SCHEDULE).is_some();
    if is_cronjob(store, &spec, present) {
        if let ServiceMode::Replicated { .. } = spec.mode {
            let replicas = labels::cronjob(&spec.labels).1;
            spec.mode = ServiceMode::ReplicatedJob { max_concurrent: replicas, total_completions: replicas };
        }
        spec.update = None;
        spec.rollback = None;
        spec.left_out.insert(SENT_AS_SERVICE.to_owned());
    } else if !is_scheduled {
        return Ok(spec);
    } else if !spec.mode.is_job() {
        let label = labels::SCHEDULE;
        return Err(invalid(format!(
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
pub(super) fn set_schedule(service: &mut Service, now: Timestamp) -> Result<()> {
    let spec = &service.spec;
    let of_cronjob = || spec.left_out.contains(SENT_AS_SERVICE).then(|| labels::cronjob(&spec.labels).0);
    let wanted = labels::parse_schedule(&spec.labels).map_err(invalid)?.or_else(of_cronjob);
    let (Some(wanted), before) = (wanted, service.schedule.take().unwrap_or_default()) else { return Ok(()) };
    let wrong = |reason: String| invalid(format!("schedule of service {}: {reason}", spec.name));
    let next = if (&wanted.pattern, &wanted.zone) == (&before.pattern, &before.zone) {
        before.next
    } else if wanted.pattern.is_empty() {
        Timestamp::NEVER
    } else {
        // This manager's clock may be behind that of the leader that started the last run.
        let from = before.runs.last().map_or(now, |last| last.due.max(now));
        let next = Timetable::parse(&wanted.pattern, &wanted.zone).map_err(wrong)?.after(from);
        next.ok_or_else(|| wrong(format!("{:?} names no time that will come", wanted.pattern)))?
    };
    service.schedule = Some(Schedule { next, queued: before.queued, runs: before.runs, ..wanted });
    Ok(())
}

/// Checks that the secrets named in a service's labels exist, and that no other service uses its HTTPS routes or
/// conflicts with it over the HTTPS proxy's ports.
pub(super) fn check(store: &Store, service: &Service) -> Result<()> {
    let given = &service.spec.labels;
    if let Some(name) = labels::secret_names(given).find(|name| labels::secret(store, given, name).is_none()) {
        return Err(invalid(format!("secret not found: {name}")));
    }
    let routes = Route::of_labels(given).map_err(invalid)?;
    let own = labels::get(given, SECRET_LABEL).filter(|_| !routes.is_empty());
    if let Some(secret) = own.and_then(|name| labels::secret(store, given, name)) {
        let pem = String::from_utf8_lossy(&secret.spec.data);
        if !(pem.contains("BEGIN CERTIFICATE") && pem.contains("PRIVATE KEY")) {
            let name = &secret.spec.name;
            return Err(invalid(format!(
                "secret {name} must hold the certificate chain and its key, both in PEM form"
            )));
        }
    }
    let mut places = BTreeSet::new();
    if let Some(Route { host, path, .. }) = routes.iter().find(|route| !places.insert((&route.host, &route.path))) {
        return Err(invalid(format!("HTTPS route {host}{path} is given more than once")));
    }
    if routes.is_empty() && proxy_port(service).is_none() {
        return Ok(());
    }
    let others =
        || store.services().filter(|other| other.id != service.id && !other.pending_delete).map(|other| &**other);
    for other in others() {
        if let Some(Route { host, path, .. }) =
            https::routes(other).iter().find(|route| places.contains(&(&route.host, &route.path)))
        {
            return Err(invalid(format!(
                "HTTPS route {host}{path} is already in use by service '{}'",
                other.spec.name
            )));
        }
    }
    let routed = if routes.is_empty() { others().find(|other| https::has_routes(other)) } else { Some(service) };
    match (routed, others().chain([service]).find_map(|service| Some((service, proxy_port(service)?)))) {
        (Some(routed), Some((publishing, port))) => Err(invalid(format!(
            "service '{}' publishes port {port}, which every node needs for the HTTPS routes of service '{}': \
             publish another port, or route both by host name",
            publishing.spec.name, routed.spec.name
        ))),
        _ => Ok(()),
    }
}

fn proxy_port(service: &Service) -> Option<u16> {
    let tcp = service.spec.endpoint.ports.iter().filter(|port| port.protocol == Protocol::Tcp);
    tcp.map(|port| port.published_port).find(|port| [HTTP_PORT, HTTPS_PORT].contains(port))
}

#[cfg(test)]
mod tests {
    use crate::testing::{TestCluster, spec};

    #[test]
    fn a_worker_cannot_take_the_place_of_a_followed_node_by_its_host_name() {
        let mut world = TestCluster::current(3);
        let following = |name: &str, nodes: &str| {
            let mut spec = spec(name, 1);
            let labels = [("skep.follow-tag", "5m"), ("skep.follow-tag-nodes", nodes)];
            spec.labels.extend(labels.map(|(key, value)| (key.to_owned(), value.to_owned())));
            spec
        };
        world.describe("n2", |node| node.hostname = "ci".into());
        let id = world.create(following("web", "ci"));
        assert!(world.try_create(following("a", "ci,other")).unwrap_err().message.contains("there is no node other"));
        world.describe("n3", |node| node.hostname = "ci".into());
        assert!(world.try_create(following("b", "ci")).unwrap_err().message.contains("several nodes"));
        world.describe("n2", |node| node.hostname = "renamed".into());
        world.update(&id, |web| web.followed_nodes.clear());
        assert_eq!(world.store.service(id.as_str()).unwrap().spec.followed_nodes, [("ci".into(), "n2".into())].into());
    }
}
