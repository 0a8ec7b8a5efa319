//! Keeps a swarm of mixed skep versions working: a feature may be used only once all nodes support it. A node's
//! *feature level* is the `major.minor` part of its version.

use crate::cron_schedule::CronSchedule;
use crate::labels::lookup::non_empty_label;
use crate::labels::service::referenced_secret_names;
use crate::labels::standbys::parse_standby_policy;
use crate::store::Store;
use crate::store_command::{Object, Write};
use skep_model::cluster::Cluster;
use skep_model::container::MountKind;
use skep_model::feature_level::FeatureLevel;
use skep_model::node::Node;
use skep_model::node_link::Encryption;
use skep_model::project_paths::{PathKind, labelled_paths};
use skep_model::route_labels::setting_labels;
use skep_model::service::Service;
use skep_model::stored::Stored;
use skep_settings::{AUTOSCALE_MAX, BACKUP, HTTPS, Level, STANDBY, SWARM_BACKUP_FLAGS};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum number of nodes listed in one message.
const NODES_NAMED_MAX: usize = 10;

/// The name of a setting in messages, and the feature level that it needs.
type Requirement = (String, FeatureLevel);

/// Among a service's settings that older skep versions cannot read or would ignore, finds the one that needs the newest
/// version. Returns the setting's name and that `major.minor` version (its feature level).
fn setting_requiring_highest_feature_level(service: &Service) -> Option<Requirement> {
    let labels = &service.spec.labels;
    let mut all = Vec::new();
    if let Some(name) = referenced_secret_names(labels).find(|name| name.starts_with('/')) {
        all.push((format!("the slash in the secret's name {name}"), FeatureLevel::ROUTE_SETTINGS));
    }
    all.extend(route_requirements(labels));
    if parse_standby_policy(labels).is_ok_and(|policy| policy.is_some()) {
        all.push(("a standby".into(), level_of_label(STANDBY)));
    }
    if crate::labels::autoscaling::parse_policy(labels).is_ok_and(|policy| policy.is_some()) {
        all.push(("autoscaling".into(), level_of_label(AUTOSCALE_MAX)));
    }
    for setting in skep_settings::all() {
        if let Level::WhenSet(major, minor) = setting.level
            && !setting.is_per_route()
            && non_empty_label(labels, setting.label).is_some()
        {
            all.push((format!("the label {}", setting.label), FeatureLevel(major, minor)));
        }
    }
    if !skep_settings::variables::pinned_versions(&service.spec.task.container.labels).is_empty() {
        all.push(("a stored variable".into(), FeatureLevel::STACK_VARIABLES));
    }
    if service.spec.endpoint.ports.iter().any(|port| port.is_loopback) {
        all.push(("a port on the loopback address".into(), FeatureLevel::LOOPBACK_PORTS));
    }
    let resources = &service.spec.task.resources;
    if resources.swap_bytes.is_some() || resources.memory_swappiness.is_some() {
        all.push(("a setting for swap".into(), FeatureLevel(0, 4)));
    }
    if labelled_paths(&service.spec.task.container.labels).any(|(_, kind)| kind != PathKind::Host) {
        all.push(("a mounted path of the project".into(), FeatureLevel::PROJECT_PATHS));
    }
    let schedule = service.schedule.as_ref().map(|schedule| schedule.pattern.as_str());
    for pattern in schedule.into_iter().chain(non_empty_label(labels, BACKUP)) {
        let level = CronSchedule::min_version_for_pattern(pattern);
        if level > FeatureLevel::INVENTORIES {
            all.push((format!("the notation of the schedule {pattern:?}"), level));
        }
    }
    if service.schedule.is_some() {
        all.push(("a schedule".into(), FeatureLevel(0, 3)));
    }
    if service.spec.task.container.mounts.iter().any(|mount| mount.kind == MountKind::Image) {
        all.push(("an image mount".into(), FeatureLevel(0, 2)));
    }
    first_with_highest_level(all)
}

fn route_requirements(labels: &BTreeMap<String, String>) -> Vec<Requirement> {
    let mut all = Vec::new();
    let Some(routes) = non_empty_label(labels, HTTPS) else { return all };
    if routes.contains('*') {
        all.push(("a wildcard host name".into(), FeatureLevel::ROUTE_SETTINGS));
    }
    for label in setting_labels(labels).filter(|label| skep_settings::find(label.key).is_some()) {
        let of_place = if label.place.is_some() { FeatureLevel::ROUTE_SETTINGS } else { FeatureLevel::FIRST };
        all.push((format!("the label {}", label.key), level_of_label(label.key).max(of_place)));
    }
    all
}

/// Returns the feature level that the table of settings gives a label.
fn level_of_label(key: &str) -> FeatureLevel {
    let version = skep_settings::find(key).and_then(|setting| setting.level.version());
    version.map_or(FeatureLevel::FIRST, |(major, minor)| FeatureLevel(major, minor))
}

fn first_with_highest_level(all: Vec<Requirement>) -> Option<Requirement> {
    all.into_iter().min_by_key(|(_, level)| Reverse(*level))
}

/// Returns the swarm's feature level, which is the lowest `major.minor` version among its nodes, whether up or down.
pub fn swarm_feature_level(store: &Store) -> FeatureLevel {
    store.nodes().filter_map(|node| node.feature_level()).min().unwrap_or(FeatureLevel::OWN)
}

fn feature_level_in_use(store: &Store) -> FeatureLevel {
    store.cluster().map_or(FeatureLevel::FIRST, |cluster| cluster.level_in_use)
}

/// Records in the service the oldest `major.minor` version of skep (the feature level) that supports its spec. If
/// nothing in the swarm has needed that version before, returns a write that records the requirement for the whole
/// swarm.
///
/// # Errors
/// Some nodes run an older version.
pub(crate) fn set_required_feature_level(store: &Store, service: &mut Service) -> Result<Option<Write>, String> {
    let Some((name, since)) = setting_requiring_highest_feature_level(service) else { return Ok(None) };
    // The level never decreases, since the previous spec and old tasks still use the feature.
    service.level = service.level.max(since);
    begin_to_use_feature(store, &name, since).map_err(|reason| format!("service {}: {reason}", service.spec.name))
}

/// Returns the write that records the swarm's need for the level `since`, unless it needs that level already.
///
/// # Errors
/// Some nodes run an older version.
pub(crate) fn begin_to_use_feature(store: &Store, name: &str, since: FeatureLevel) -> Result<Option<Write>, String> {
    let Some(cluster) = store.cluster().filter(|cluster| cluster.level_in_use < since) else { return Ok(None) };
    if let Some(old) = format_nodes_older_than(store, since) {
        return Err(format!("{name} needs skep {since} on every node: upgrade or remove {old}"));
    }
    Ok(Some(Write::put(Object::Cluster(Arc::new(Cluster { level_in_use: since, ..Cluster::clone(cluster) })))))
}

/// Records in `cluster` the feature level that its own settings need.
///
/// # Errors
/// Some nodes run an older version.
pub(crate) fn set_level_required_by_swarm_settings(store: &Store, cluster: &mut Cluster) -> Result<(), String> {
    let mut all = Vec::new();
    if let Some(label) = crate::labels::proxy::first_proxy_setting(&cluster.spec.labels) {
        all.push((format!("the label {label}"), FeatureLevel::ROUTE_SETTINGS));
    }
    if cluster.encryption == Encryption::Required {
        all.push(("required encryption".to_owned(), FeatureLevel::NODE_LINK));
    }
    for (label, _) in SWARM_BACKUP_FLAGS {
        let level = level_of_label(label);
        // Version 0.3 reads its labels of backups only on services.
        if level > FeatureLevel::INVENTORIES && non_empty_label(&cluster.spec.labels, label).is_some() {
            all.push((format!("the label {label}"), level));
        }
    }
    all.retain(|(_, level)| cluster.level_in_use < *level);
    let Some((name, since)) = first_with_highest_level(all) else { return Ok(()) };
    if let Some(old) = format_nodes_older_than(store, since) {
        return Err(format!("{name} needs skep {since} on every node: upgrade or remove {old}"));
    }
    cluster.level_in_use = since;
    Ok(())
}

fn format_nodes_older_than(store: &Store, level: FeatureLevel) -> Option<String> {
    let named = |node: &Arc<Node>| {
        node.feature_level().filter(|own| *own < level).map(|own| format!("{} ({own})", node.description.hostname))
    };
    let mut names: Vec<String> = store.nodes().filter_map(named).collect();
    names.sort();
    if names.len() > NODES_NAMED_MAX {
        let more = names.split_off(NODES_NAMED_MAX).len();
        names.push(format!("{more} more"));
    }
    (!names.is_empty()).then(|| names.join(", "))
}

/// Explains why a node with the feature level (`major.minor` version) `level` cannot be in this swarm, or returns
/// `None` if it can. `oldest_peer` is the oldest level that the node can work with.
pub fn version_incompatibility_reason(store: &Store, level: FeatureLevel, oldest_peer: FeatureLevel) -> Option<String> {
    let needed = feature_level_in_use(store).max(FeatureLevel::OLDEST_PEER);
    if level < needed {
        return Some(format!("skep {level} is too old for this swarm, which needs {needed}: upgrade the node"));
    }
    let old = (oldest_peer > FeatureLevel::FIRST).then(|| format_nodes_older_than(store, oldest_peer))??;
    Some(format!("skep {level} is too new for this swarm: first upgrade {old} to {oldest_peer}"))
}

/// Explains why the skep version that `node` has reported is incompatible with the swarm, or returns `None` if it is
/// compatible; see [`version_incompatibility_reason`].
pub(crate) fn node_incompatibility_reason(store: &Store, node: &Node) -> Option<String> {
    version_incompatibility_reason(store, node.feature_level()?, node.description.oldest_peer)
}

/// If the service has settings from a newer version, explains why this manager must not plan or change it.
pub(crate) fn service_too_new_reason(service: &Service) -> Option<String> {
    (service.level > FeatureLevel::OWN || service.unknown_variant().is_some()).then(|| {
        format!(
            "service {}: it has settings of a newer skep than this manager's {}: upgrade the manager",
            service.spec.name,
            FeatureLevel::OWN
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TestCluster, replicated_spec};
    use crate::{edit, plan, variables};
    use skep_model::container::Mount;
    use skep_model::node::{NodeDescription, NodeSpec, Role};
    use skep_model::service::ServiceMode;
    use skep_model::service::{PortConfig, ServiceSpec};

    fn runs(world: &mut TestCluster, name: &str, version: &str) -> Arc<Node> {
        let known = world.store.node(name).unwrap().description.clone();
        let description = NodeDescription { engine_version: format!("28.2.2+skep-{version}"), ..known };
        world.apply_writes(edit::mark_node_ready(&world.store, &name.into(), description, "", "").unwrap()).unwrap();
        world.store.node(name).unwrap().clone()
    }

    fn modern() -> ServiceSpec {
        let mut spec = replicated_spec("web", 2);
        let mount = Mount { kind: MountKind::Image, source: "tools".into(), target: "/t".into(), ..Mount::default() };
        spec.task.container.mounts.push(mount);
        spec
    }

    #[test]
    fn the_levels_of_the_table_agree_with_those_of_the_model() {
        assert!(skep_settings::all().all(|setting| level_of_label(setting.label) <= FeatureLevel::OWN));
        assert_eq!(level_of_label(STANDBY), FeatureLevel::STANDBYS);
        assert_eq!(level_of_label(AUTOSCALE_MAX), FeatureLevel::AUTOSCALING);
    }

    #[test]
    fn a_feature_waits_for_the_last_node_and_then_keeps_old_ones_out() {
        let mut world = TestCluster::with_nodes(2);
        runs(&mut world, "n1", "0.2.0");
        assert_eq!(runs(&mut world, "n2", "0.1.0").status.message, "");
        assert_eq!(swarm_feature_level(&world.store), FeatureLevel(0, 1));
        let refusal = world.try_create_service(modern()).unwrap_err().message;
        assert!(
            refusal.ends_with("an image mount needs skep 0.2 on every node: upgrade or remove n2 (0.1)"),
            "{refusal}"
        );

        runs(&mut world, "n2", "0.2.1");
        let id = world.create_service(modern());
        let back = runs(&mut world, "n2", "0.1.0");
        assert!(back.status.message.starts_with("skep 0.1 is too old"));
        let promoted = NodeSpec { role: Role::Manager, ..back.spec.clone() };
        assert!(edit::update_node(&world.store, &back.id, back.meta.version, promoted).is_err());
        world.plan_until_idle();
        assert_eq!(world.service_tasks(&id).iter().map(|task| task.node_id.as_str()).collect::<Vec<_>>(), ["n1", "n1"]);
    }

    #[test]
    fn a_node_that_goes_back_to_0_4_gets_no_task_with_stored_variables() {
        let mut world = TestCluster::with_current_version_nodes(2);
        let changes = [("KEY".to_owned(), variables::VariableChange::Set(Default::default()))].into();
        let (_, writes) =
            variables::change_variables(&world.store, "shop", &changes, &Default::default(), world.now).unwrap();
        world.apply_writes(writes).unwrap();
        runs(&mut world, "n2", "0.4.0");
        let mut spec = replicated_spec("shop_web", 2);
        spec.labels.insert(skep_settings::STACK_LABEL.into(), "shop".into());
        spec.task.container.labels.insert("skep.variable.KEY".into(), "1".into());
        let id = world.create_service(spec);
        world.plan_until_idle();
        assert_eq!(world.service_tasks(&id).iter().map(|task| task.node_id.as_str()).collect::<Vec<_>>(), ["n1", "n1"]);
    }

    #[test]
    fn a_node_of_0_4_never_gets_a_loopback_port() {
        let mut world = TestCluster::with_current_version_nodes(2);
        let mut spec = replicated_spec("db", 1);
        let port = PortConfig { target_port: 80, published_port: 5432, is_loopback: true, ..PortConfig::default() };
        spec.endpoint.ports.push(port);
        runs(&mut world, "n2", "0.4.0");
        assert!(world.try_create_service(spec.clone()).unwrap_err().message.ends_with("n2 (0.4)"));
        runs(&mut world, "n2", "0.5.0");
        world.create_service(spec);
        world.run_until_idle();
        runs(&mut world, "n2", "0.4.0");
        let ports =
            |node: &str| crate::node_assignments::derive_assignments(&world.store, &node.into()).network.ingress;
        assert!(ports("n1")[0].is_loopback && ports("n2").is_empty());
    }

    #[test]
    fn a_backup_repository_waits_for_the_last_node_of_0_3() {
        let mut world = TestCluster::with_nodes(2);
        runs(&mut world, "n1", "0.4.0");
        runs(&mut world, "n2", "0.3.0");
        let labels = [("skep.backup-password-secret".to_owned(), "key".to_owned())];
        let spec = ServiceSpec { labels: labels.clone().into(), ..replicated_spec("db", 1) };
        let refusal = world.try_create_service(spec).unwrap_err().message;
        assert!(refusal.contains("skep.backup-password-secret needs skep 0.4"), "{refusal}");
        let mut cluster = Cluster::clone(world.store.cluster().unwrap());
        cluster.spec.labels.extend(labels);
        assert!(set_level_required_by_swarm_settings(&world.store, &mut cluster).unwrap_err().contains("n2 (0.3)"));
    }

    #[test]
    fn settings_of_routes_wait_for_the_last_node_of_0_3() {
        let mut world = TestCluster::with_nodes(2);
        runs(&mut world, "n1", "0.4.0");
        runs(&mut world, "n2", "0.3.0");
        let mut spec = replicated_spec("web", 1);
        for (key, value) in [("skep.https", "a.test:80"), ("skep.https-allow", "10.0.0.0/8")] {
            spec.labels.insert(key.into(), value.into());
        }
        let refusal = world.try_create_service(spec.clone()).unwrap_err().message;
        assert!(refusal.ends_with("needs skep 0.4 on every node: upgrade or remove n2 (0.3)"), "{refusal}");
        runs(&mut world, "n2", "0.4.0");
        world.try_create_service(spec).unwrap();
    }

    #[test]
    fn a_node_too_new_while_another_is_below_its_oldest_peer() {
        let mut world = TestCluster::with_nodes(1);
        runs(&mut world, "n1", "0.2.0");
        assert_eq!(version_incompatibility_reason(&world.store, FeatureLevel(1, 0), FeatureLevel(0, 2)), None);
        let reason = version_incompatibility_reason(&world.store, FeatureLevel(1, 0), FeatureLevel(0, 5)).unwrap();
        assert_eq!(reason, "skep 1.0 is too new for this swarm: first upgrade n1 (0.2) to 0.5");
    }

    #[test]
    fn a_service_of_a_newer_level_keeps_its_tasks_and_can_only_be_removed() {
        let mut world = TestCluster::with_nodes(1);
        let id = world.create_service(replicated_spec("web", 3));
        world.run_until_idle();
        let mut newer =
            Service { level: FeatureLevel(9, 0), ..Service::clone(world.store.service(id.as_str()).unwrap()) };
        newer.spec.mode = ServiceMode::default();
        world.apply_writes(vec![Write::put(Object::Service(newer.into()))]).unwrap();
        world.run_until_idle();
        assert_eq!(world.running_tasks(&id).len(), 3);

        let stored = world.store.service(id.as_str()).unwrap();
        assert!(plan::diagnose_service(&world.store, stored, world.now).waiting[0].ends_with("upgrade the manager"));
        assert!(
            edit::update_service(&world.store, &id, stored.meta.version, replicated_spec("web", 5), false, world.now)
                .is_err()
        );
        world.remove_service(&id);
        world.run_until_idle();
        assert_eq!(world.running_tasks(&id).len(), 0);
    }
}
