//! Generates the manual's list of skep's own routes. Methods come from the router, and roles from the table.

use super::{ALLOWED, Audience, patterns};
use std::collections::{BTreeMap, BTreeSet};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/api-routes.md");
const INTRODUCTION: &str = "# skep's own API routes

<!-- This page is generated from crates/api/src/access/route_table. -->

These routes are served beside [Docker's](api.md), with or without a version prefix. `role` is the least
[role](../guides/access.md) that may use a route; `view*` is the role `view` without a limit to stacks.

```console
laptop# ssh root@one curl -s --unix-socket /run/skep/skep.sock localhost/skep/releases
…\"Stack\":\"shop\"…
```
";

const SECTIONS: &[(&str, &[(&str, &str)])] = &[
    (
        "Stacks and releases",
        &[
            ("/skep/releases", "the newest release of each stack"),
            ("/skep/stacks/{name}/releases", "lists the releases, or stores one that the client rolls out itself"),
            ("/skep/stacks/{name}/releases/finish", "gives the release `number` its final `status`"),
            ("/skep/stacks/{name}/releases/resolve", "ends the alert about the release `number`"),
            (
                "/skep/stacks/{name}/rollout",
                "follows a rollout, or submits a release to the leader; `dryRun=1` only checks it",
            ),
            ("/skep/stacks/{name}/cancel", "cancels the rollout"),
            ("/skep/stacks/{name}/check", "says what the managers would refuse of a stack"),
            ("/skep/stacks/{name}/room", "checks that the nodes have room for a release"),
            ("/skep/stacks/{name}/variables", "lists the names of the stored variables, or changes them"),
            ("/skep/secrets/{name}/compare", "says whether a secret has the given content"),
        ],
    ),
    (
        "Forks",
        &[
            ("/skep/forks", "lists the forks"),
            ("/skep/stacks/{name}/fork", "follows the preparation of a fork, creates it or removes it"),
            ("/skep/stacks/{name}/fork/copy", "copies the source's data into the fork"),
            ("/skep/stacks/{name}/fork/update", "sets its expiry and its idle time"),
            ("/skep/stacks/{name}/fork/wake", "wakes it, or keeps it awake"),
            ("/skep/stacks/{name}/outcomes", "the results of rehearsals and drills"),
        ],
    ),
    (
        "Services and tasks",
        &[
            ("/services/{name}/why", "why a service does not run as it should"),
            ("/tasks/{name}/why", "the same for one task"),
            ("/services/{name}/run", "runs a job now"),
            ("/services/{name}/rebalance", "spreads the tasks over the nodes again"),
            ("/containers/{name}/forward", "upgrades the connection to one with a port of the container"),
            ("/skep/certificates", "lists the HTTPS certificates"),
            ("/skep/certificates/{name}/renew", "orders a certificate now"),
        ],
    ),
    (
        "History and alerts",
        &[
            ("/skep/stacks/{name}/events", "the timeline, between `since` and `until`"),
            ("/skep/stacks/{name}/logs", "the logs of all services, or of those in `service`"),
            ("/skep/stacks/{name}/usage", "the past usage of a stack"),
            ("/services/{name}/usage", "the past usage of a service"),
            ("/nodes/{name}/usage", "the past usage of a node"),
            ("/services/{name}/access-log", "the requests of a service's routes"),
            ("/containers/{name}/events", "the past events of a container"),
            ("/skep/requests", "the last day's requests of each stack"),
            ("/skep/load", "the present usage of nodes and tasks"),
            ("/skep/changes", "streams a line after each change of the engine or the swarm"),
            ("/skep/alerts", "the present problems"),
            ("/skep/alerts/settings", "shows or changes the webhook, the heartbeat and the mute"),
            ("/skep/alerts/test", "sends a test message"),
        ],
    ),
    (
        "Volumes and backups",
        &[
            ("/skep/volumes", "the copies of named volumes on all nodes; `all=1` adds the missing ones"),
            ("/skep/volumes/{name}/move", "begins a move"),
            ("/skep/volumes/{name}/use", "makes a node's copy the current one"),
            ("/skep/volumes/{name}/abandon", "gives up a lost volume"),
            ("/skep/volumes/{name}/backup", "downloads a volume as a tar, or restores one"),
            ("/skep/volumes/{name}/backed-up", "records that a client has made a backup"),
            (
                "/skep/volumes/{name}/download",
                "shows the download of a backup, switches the volume to it, or discards it",
            ),
            ("/skep/volumes/{name}/import", "measures the node's path `source`, or copies it into the volume"),
            ("/services/{name}/backup", "runs the service's backup, and responds at its end"),
            ("/services/{name}/restore", "follows a restore, or submits one to the leader"),
            ("/services/{name}/restore/room", "checks that the service could start after a restore"),
            ("/skep/repository/backups", "lists the backups in a repository"),
            ("/skep/repository/download", "downloads a backup beside its volume"),
            ("/skep/repository/restore", "restores a volume from a repository"),
            ("/skep/standbys", "lists the standbys"),
            ("/skep/standbys/{name}/failover", "begins a failover"),
            ("/skep/local-standbys", "lists the standbys on this node's disk"),
            ("/skep/local-standbys/{name}/extract", "makes volumes of one"),
        ],
    ),
    (
        "Images and builds",
        &[
            ("/skep/images", "the images on all nodes"),
            ("/skep/images/pin", "the build that a service would run for `image`"),
            ("/skep/images/download", "brings a service's images to a node before a deploy"),
            ("/skep/images/volumes", "the `VOLUME` paths of `image`"),
            ("/skep/build/chunks", "the cached chunks of a build context, which an upload may leave out"),
            ("/build/check", "lints a Dockerfile"),
        ],
    ),
    (
        "Nodes and networks",
        &[
            ("/skep/nodes/health", "clocks, certificates, and managers that do not reach each other"),
            (
                "/skep/nodes/{name}/{*rest}",
                "passes a request to that node, which accepts only those about tasks, pruning and volumes",
            ),
            ("/skep/disk", "what uses this node's disk"),
            (
                "/skep/networks/verify",
                "compares the kernel with the desired state, and shows the link; `all=1` asks every node",
            ),
            ("/skep/networks/trace", "the path of the packets to `service`"),
            ("/skep/networks/ports-behind-link", "the TCP ports that nodes reach only through the link"),
            ("/skep/ports/conflicts", "published ports that a program of a node has taken"),
            ("/skep/ports/obstacles", "the rules and processes that close published ports"),
            ("/swarm/address", "changes this node's addresses"),
            ("/swarm/backup", "makes a backup of the swarm"),
            ("/swarm/restore", "makes a swarm from a backup"),
            ("/swarm/repository/backup", "backs the swarm up to its repository"),
            ("/swarm/repository/fetch", "reads a backup of the swarm from a repository"),
        ],
    ),
    (
        "Access",
        &[
            ("/skep/access/identities", "lists the identities, or creates one"),
            ("/skep/access/identities/{name}", "removes an identity"),
            ("/skep/access/login", "checks a password for the console"),
            ("/skep/access/log", "the audit log"),
            ("/skep/access/owners", "which stack owns which object"),
            ("/skep/access/give", "gives objects to a stack"),
            ("/skep/access/take", "takes them from it"),
            ("/skep/access/share", "lets a stack use an object of another"),
            ("/skep/access/unshare", "ends that"),
        ],
    ),
];

#[test]
fn the_manual_lists_every_route() {
    let described: BTreeSet<&str> = SECTIONS.iter().flat_map(|(_, routes)| *routes).map(|(path, _)| *path).collect();
    let missing = Vec::from_iter(patterns().filter(|path| path.starts_with("/skep/") && !described.contains(path)));
    assert_eq!(missing, [""; 0]);
    let methods = methods_by_path();
    let mut page = INTRODUCTION.to_owned();
    for (title, routes) in SECTIONS {
        page += &format!("\n## {title}\n\n| route | method: role | purpose |\n|---|---|---|\n");
        for (path, purpose) in *routes {
            let roles = methods[*path].iter().map(|method| format!("{method}: `{}`", least_role(method, path)));
            page += &format!("| `{path}` | {} | {purpose} |\n", Vec::from_iter(roles).join(", "));
        }
    }
    if std::env::var_os("SKEP_TEST_REWRITE").is_some() {
        std::fs::write(PAGE, page).unwrap();
    } else {
        let is_current = std::fs::read_to_string(PAGE).unwrap() == page;
        assert!(is_current, "the page is out of date: SKEP_TEST_REWRITE=1 cargo xtask units the_manual_lists");
    }
}

fn least_role(method: &str, path: &str) -> &'static str {
    match ALLOWED.iter().find(|allowed| (allowed.0, allowed.1) == (method, path)).map(|allowed| allowed.2) {
        Some(Audience::View) => "view",
        Some(Audience::WholeSwarm) => "view*",
        Some(Audience::Deploy) => "deploy",
        None => "admin",
    }
}

/// A router shows its routes only in its debug output: each id once with its methods, and once with its path.
fn methods_by_path() -> BTreeMap<String, Vec<String>> {
    let mut found = BTreeMap::<String, Vec<String>>::new();
    for router in crate::router::all_routes() {
        let shown = format!("{router:?}");
        let mut methods = BTreeMap::new();
        for (id, entry) in shown.split("RouteId(").skip(1).filter_map(|entry| entry.split_once("): ")) {
            let quoted = entry.split('"').nth(1).unwrap_or_default();
            if entry.starts_with('"') {
                found.entry(quoted.to_owned()).or_default().extend(methods.remove(id).into_iter().flatten());
            } else {
                let listed =
                    if quoted.is_empty() { "any" } else { quoted }.split(',').filter(|method| *method != "HEAD");
                methods.insert(id, Vec::from_iter(listed.map(str::to_owned)));
            }
        }
    }
    found
}
