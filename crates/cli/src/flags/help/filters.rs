//! The supported `--filter` keys of each command. The daemon rejects other keys.

pub(super) const FILTERS: &[(&[&str], &str)] = &[
    (
        &["ps", "container ls"],
        "ancestor, before, exited, expose, health, id, is-task, label, name, network, publish, since, status, volume",
    ),
    (&["images", "image ls"], "before, dangling, label, reference, since, until"),
    (&["network ls"], "dangling, driver, id, label, name, scope, type"),
    (&["volume ls"], "dangling, driver, label, name"),
    (&["plugin ls"], "capability, enabled"),
    (&["node ls"], "engine.label, id, label, membership, name, node.label, role"),
    (&["node ps", "service ps", "stack ps"], "desired-state, id, label, name, node"),
    (&["service ls", "stack services"], "id, label, mode, name"),
    (&["secret ls", "config ls"], "id, label, name"),
    (&["access log"], "result, subject, who"),
    (&["access ls"], "name, role, stack"),
    (&["access owners"], "kind, name, stack"),
    (&["alert ls"], "kind"),
    (&["certificate ls"], "host, service, state"),
    (
        &["events", "system events"],
        "config, container, daemon, event, image, label, network, node, plugin, scope, secret, service, type, volume",
    ),
    (&["container prune", "network prune", "system prune"], "label, until"),
    (&["image prune"], "dangling, label, until"),
    (&["volume prune"], "all, label"),
    (&["builder prune"], "id, until"),
    (&["search"], "is-official, stars"),
    (&["compose ls"], "name"),
    (&["compose ps"], "status"),
];
