//! The table of what limited identities may request. Anything that it does not list is for administrators.

#[cfg(test)]
mod manual_page;

use crate::error::ApiError;
use axum::extract::Request;
use http::Method;
use skep_model::Error;
use skep_model::access::{AccessRole, Grant};

/// Who may send a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Audience {
    /// The roles `view` and `deploy`.
    View,
    Deploy,
    /// The role `view` without a limit to stacks.
    WholeSwarm,
}

/// What is checked before the request's handler runs; see [`super::request_checks`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Check {
    /// The handler has nothing to hide, uses only the limited view of the swarm, or has its response filtered.
    Nothing,
    Service,
    ServiceSpec,
    Task,
    StartedTask,
    Stack,
    Release,
    Rollout,
    Secret,
    Network,
    NetworkSpec,
    Volume,
    Container,
    ContainerContent,
    Forward,
    ExecSpec,
    Exec,
    ImageInspect,
    ImageTag,
    ImageParameter,
    ImageRemoval,
    Build,
}

use Audience::{Deploy, View, WholeSwarm};

const ALLOWED: &[(&str, &str, Audience, Check)] = &[
    ("GET", "/_ping", View, Check::Nothing),
    ("HEAD", "/_ping", View, Check::Nothing),
    ("GET", "/version", View, Check::Nothing),
    ("GET", "/info", View, Check::Nothing),
    ("GET", "/events", View, Check::Nothing),
    ("GET", "/skep/changes", View, Check::Nothing),
    ("GET", "/skep/load", View, Check::Nothing),
    ("GET", "/nodes", View, Check::Nothing),
    ("GET", "/nodes/{name}", View, Check::Nothing),
    ("GET", "/nodes/{name}/usage", WholeSwarm, Check::Nothing),
    ("GET", "/skep/nodes/health", WholeSwarm, Check::Nothing),
    ("GET", "/skep/networks/trace", WholeSwarm, Check::Nothing),
    ("GET", "/skep/networks/verify", WholeSwarm, Check::Nothing),
    ("GET", "/skep/alerts", View, Check::Nothing),
    ("GET", "/skep/alerts/settings", WholeSwarm, Check::Nothing),
    ("GET", "/skep/standbys", WholeSwarm, Check::Nothing),
    ("GET", "/skep/certificates", View, Check::Nothing),
    ("GET", "/skep/ports/conflicts", View, Check::Nothing),
    ("GET", "/services", View, Check::Nothing),
    ("POST", "/services/create", Deploy, Check::ServiceSpec),
    ("GET", "/services/{name}", View, Check::Service),
    ("DELETE", "/services/{name}", Deploy, Check::Service),
    ("POST", "/services/{name}/update", Deploy, Check::ServiceSpec),
    ("POST", "/services/{name}/run", Deploy, Check::Service),
    ("POST", "/services/{name}/backup", Deploy, Check::Service),
    ("POST", "/services/{name}/rebalance", Deploy, Check::Service),
    ("GET", "/services/{name}/why", View, Check::Service),
    ("GET", "/services/{name}/logs", View, Check::Service),
    ("GET", "/services/{name}/usage", View, Check::Service),
    ("GET", "/services/{name}/access-log", View, Check::Service),
    ("GET", "/tasks", View, Check::Nothing),
    ("GET", "/tasks/{name}", View, Check::Task),
    ("GET", "/tasks/{name}/why", View, Check::Task),
    ("GET", "/tasks/{name}/logs", View, Check::StartedTask),
    ("GET", "/skep/releases", View, Check::Nothing),
    ("GET", "/skep/requests", View, Check::Nothing),
    ("GET", "/skep/stacks/{name}/events", View, Check::Stack),
    ("GET", "/skep/stacks/{name}/usage", View, Check::Stack),
    ("GET", "/skep/stacks/{name}/logs", View, Check::Stack),
    ("GET", "/skep/stacks/{name}/rollout", View, Check::Stack),
    ("POST", "/skep/stacks/{name}/rollout", Deploy, Check::Rollout),
    ("POST", "/skep/stacks/{name}/check", Deploy, Check::Stack),
    ("POST", "/skep/stacks/{name}/room", Deploy, Check::Stack),
    ("POST", "/skep/stacks/{name}/cancel", Deploy, Check::Stack),
    ("POST", "/skep/stacks/{name}/releases/resolve", Deploy, Check::Stack),
    ("GET", "/skep/stacks/{name}/releases", View, Check::Stack),
    ("POST", "/skep/stacks/{name}/releases", Deploy, Check::Release),
    ("POST", "/skep/stacks/{name}/releases/finish", Deploy, Check::Stack),
    ("GET", "/skep/stacks/{name}/variables", View, Check::Stack),
    ("POST", "/skep/stacks/{name}/variables", Deploy, Check::Stack),
    ("GET", "/skep/forks", View, Check::Nothing),
    ("GET", "/skep/stacks/{name}/fork", View, Check::Stack),
    ("POST", "/skep/stacks/{name}/fork", Deploy, Check::Stack),
    ("DELETE", "/skep/stacks/{name}/fork", Deploy, Check::Stack),
    ("POST", "/skep/stacks/{name}/fork/update", Deploy, Check::Stack),
    ("POST", "/skep/stacks/{name}/fork/wake", Deploy, Check::Stack),
    ("GET", "/skep/stacks/{name}/outcomes", View, Check::Stack),
    ("GET", "/secrets", View, Check::Nothing),
    ("POST", "/secrets/create", Deploy, Check::Secret),
    ("GET", "/secrets/{name}", View, Check::Nothing),
    ("DELETE", "/secrets/{name}", Deploy, Check::Nothing),
    ("POST", "/secrets/{name}/update", Deploy, Check::Secret),
    ("POST", "/skep/secrets/{name}/compare", Deploy, Check::Nothing),
    ("GET", "/configs", View, Check::Nothing),
    ("POST", "/configs/create", Deploy, Check::Nothing),
    ("GET", "/configs/{name}", View, Check::Nothing),
    ("DELETE", "/configs/{name}", Deploy, Check::Nothing),
    ("POST", "/configs/{name}/update", Deploy, Check::Nothing),
    ("GET", "/networks", View, Check::Nothing),
    ("GET", "/networks/", View, Check::Nothing),
    ("POST", "/networks/create", Deploy, Check::NetworkSpec),
    ("GET", "/networks/{name}", View, Check::Network),
    ("DELETE", "/networks/{name}", Deploy, Check::Network),
    ("GET", "/volumes", View, Check::Nothing),
    ("GET", "/volumes/{name}", View, Check::Volume),
    ("DELETE", "/volumes/{name}", Deploy, Check::Volume),
    ("GET", "/skep/volumes", View, Check::Nothing),
    ("GET", "/containers/json", View, Check::Nothing),
    ("GET", "/containers/{name}/json", View, Check::Container),
    ("GET", "/containers/{name}/logs", View, Check::Container),
    ("GET", "/containers/{name}/events", View, Check::Container),
    ("GET", "/containers/{name}/stats", View, Check::Container),
    ("GET", "/containers/{name}/top", View, Check::Container),
    ("GET", "/containers/{name}/changes", Deploy, Check::ContainerContent),
    ("GET", "/containers/{name}/archive", Deploy, Check::ContainerContent),
    ("HEAD", "/containers/{name}/archive", Deploy, Check::ContainerContent),
    ("PUT", "/containers/{name}/archive", Deploy, Check::ContainerContent),
    ("POST", "/containers/{name}/attach", Deploy, Check::ContainerContent),
    ("POST", "/containers/{name}/resize", Deploy, Check::ContainerContent),
    ("POST", "/containers/{name}/exec", Deploy, Check::ExecSpec),
    ("POST", "/containers/{name}/forward", Deploy, Check::Forward),
    ("POST", "/exec/{id}/start", Deploy, Check::Exec),
    ("POST", "/exec/{id}/resize", Deploy, Check::Exec),
    ("GET", "/exec/{id}/json", Deploy, Check::Exec),
    ("POST", "/auth", Deploy, Check::Nothing),
    ("GET", "/distribution/{*name}", Deploy, Check::Nothing),
    ("GET", "/images/json", View, Check::Nothing),
    ("GET", "/images/{*name}", Deploy, Check::ImageInspect),
    ("POST", "/images/{*name}", Deploy, Check::ImageTag),
    ("DELETE", "/images/{*name}", Deploy, Check::Nothing),
    ("GET", "/skep/images", View, Check::Nothing),
    ("GET", "/skep/images/pin", Deploy, Check::ImageParameter),
    ("POST", "/skep/images/download", Deploy, Check::ServiceSpec),
    ("GET", "/skep/images/volumes", Deploy, Check::ImageParameter),
    ("DELETE", "/skep/nodes/{name}/{*rest}", Deploy, Check::ImageRemoval),
    ("POST", "/build", Deploy, Check::Build),
    ("POST", "/build/check", Deploy, Check::Nothing),
    ("GET", "/skep/build/chunks", Deploy, Check::Nothing),
];

/// The routes that no limited identity may use with any method.
const FOR_ADMINISTRATORS: &[&str] = &[
    "/build/cancel",
    "/build/prune",
    "/commit",
    "/containers/create",
    "/containers/prune",
    "/containers/{name}",
    "/containers/{name}/attach/ws",
    "/containers/{name}/checkpoints",
    "/containers/{name}/export",
    "/containers/{name}/kill",
    "/containers/{name}/pause",
    "/containers/{name}/rename",
    "/containers/{name}/restart",
    "/containers/{name}/start",
    "/containers/{name}/stop",
    "/containers/{name}/unpause",
    "/containers/{name}/update",
    "/containers/{name}/wait",
    "/containers/{name}/{alias}",
    "/containers/{name}/{alias}/json",
    "/grpc",
    "/images/create",
    "/images/get",
    "/images/load",
    "/images/prune",
    "/images/search",
    "/networks/prune",
    "/networks/{name}/connect",
    "/networks/{name}/disconnect",
    "/nodes/{name}/update",
    "/plugins",
    "/plugins/{*rest}",
    "/services/{name}/restore",
    "/services/{name}/restore/room",
    "/session",
    "/skep/access/give",
    "/skep/access/identities",
    "/skep/access/identities/{name}",
    "/skep/access/log",
    "/skep/access/login",
    "/skep/access/owners",
    "/skep/access/share",
    "/skep/access/take",
    "/skep/access/unshare",
    "/skep/alerts/test",
    "/skep/certificates/{name}/renew",
    "/skep/disk",
    "/skep/local-standbys",
    "/skep/local-standbys/{name}/extract",
    "/skep/networks/ports-behind-link",
    "/skep/ports/obstacles",
    "/skep/repository/backups",
    "/skep/repository/download",
    "/skep/repository/restore",
    "/skep/stacks/{name}/fork/copy",
    "/skep/standbys/{name}/failover",
    "/skep/volumes/{name}/abandon",
    "/skep/volumes/{name}/backed-up",
    "/skep/volumes/{name}/backup",
    "/skep/volumes/{name}/download",
    "/skep/volumes/{name}/import",
    "/skep/volumes/{name}/move",
    "/skep/volumes/{name}/use",
    "/swarm",
    "/swarm/address",
    "/swarm/backup",
    "/swarm/init",
    "/swarm/join",
    "/swarm/leave",
    "/swarm/repository/backup",
    "/swarm/repository/fetch",
    "/swarm/restore",
    "/swarm/unlock",
    "/swarm/unlockkey",
    "/swarm/update",
    "/system/df",
    "/volumes/create",
    "/volumes/prune",
];

/// The route that a request's path belongs to.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct MatchedRoute {
    pub(super) pattern: &'static str,
    /// The decoded values of the pattern's parameters.
    parameters: Vec<String>,
}

impl MatchedRoute {
    /// As in the router, a fixed segment wins over a parameter, and a parameter over the rest of the path.
    pub(super) fn find(path: &str) -> Option<Self> {
        let rank = |segment: &str| u8::from(!segment.starts_with('{')) + u8::from(!segment.starts_with("{*"));
        let matches = patterns().filter_map(|pattern| Some(Self { pattern, parameters: match_path(pattern, path)? }));
        matches.max_by_key(|route| route.pattern.split('/').map(rank).collect::<Vec<_>>())
    }

    /// Returns the check for a request of `grant`, or `None` if its role does not allow the request.
    pub(super) fn check_for(&self, grant: &Grant, method: &Method) -> Option<Check> {
        let (_, _, audience, check) =
            ALLOWED.iter().find(|(name, pattern, ..)| *name == method.as_str() && *pattern == self.pattern)?;
        let is_allowed = match audience {
            View => true,
            Deploy => grant.role == AccessRole::Deploy,
            WholeSwarm => grant.stacks.is_empty(),
        };
        is_allowed.then_some(*check)
    }

    /// Returns the first parameter, or an empty text.
    pub(super) fn name(&self) -> &str {
        self.parameters.first().map_or("", String::as_str)
    }

    pub(super) fn parameters(&self) -> &[String] {
        &self.parameters
    }

    /// Makes `request` name its object by `id`, so that the handler gets the object that was checked.
    pub(super) fn pin_object(&self, request: &mut Request, id: &str) -> Result<(), ApiError> {
        let query = request.uri().query().map(|query| format!("?{query}")).unwrap_or_default();
        let target = self.pattern.replace("{name}", id) + &query;
        *request.uri_mut() = target.parse().map_err(|_| Error::invalid("malformed request path"))?;
        Ok(())
    }
}

fn patterns() -> impl Iterator<Item = &'static str> {
    ALLOWED.iter().map(|(_, pattern, ..)| *pattern).chain(FOR_ADMINISTRATORS.iter().copied())
}

fn match_path(pattern: &str, path: &str) -> Option<Vec<String>> {
    let decode = |text: &str| percent_encoding::percent_decode_str(text).decode_utf8_lossy().into_owned();
    let mut parameters = Vec::new();
    let mut rest = Some(path);
    for wanted in pattern.split('/') {
        let text = rest?;
        let (segment, after) = match text.split_once('/').filter(|_| !wanted.starts_with("{*")) {
            Some((segment, after)) => (segment, Some(after)),
            None => (text, None),
        };
        if wanted.starts_with('{') && !segment.is_empty() {
            parameters.push(decode(segment));
        } else if wanted != segment {
            return None;
        }
        rest = after;
    }
    rest.is_none().then_some(parameters)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn the_table_has_exactly_the_routes_of_the_api() {
        // The router has no other way to list its paths.
        let shown: String = crate::router::all_routes().iter().map(|routes| format!("{routes:?}")).collect();
        let paths =
            shown.split('"').filter(|text| text.starts_with('/') && *text != "/" && !text.contains("__private__"));
        let routed: BTreeSet<_> = paths.collect();
        let listed: BTreeSet<_> = patterns().collect();
        assert_eq!(Vec::from_iter(routed.symmetric_difference(&listed)), [&""; 0]);
    }

    #[test]
    fn a_path_has_the_route_that_the_router_chooses() {
        let find = |path| MatchedRoute::find(path).map(|route| (route.pattern, route.parameters.join(" ")));
        for (path, pattern, parameters) in [
            ("/containers/json", "/containers/json", ""),
            ("/containers/create/json", "/containers/{name}/json", "create"),
            ("/containers/a/b", "/containers/{name}/{alias}", "a b"),
            ("/images/get", "/images/get", ""),
            ("/images/a%2Fb/c/get", "/images/{*name}", "a/b/c/get"),
            ("/skep/nodes/n/images/a", "/skep/nodes/{name}/{*rest}", "n images/a"),
            ("/networks/", "/networks/", ""),
        ] {
            assert_eq!(find(path), Some((pattern, parameters.to_owned())), "{path}");
        }
        assert_eq!([find("/services/"), find("/services/a/logs/b"), find("/")], [None, None, None]);
    }

    #[test]
    fn the_role_view_changes_nothing() {
        assert!(ALLOWED.iter().all(|(method, _, audience, _)| *audience == Deploy || ["GET", "HEAD"].contains(method)));
    }
}
