//! Sends every method to every route of the API with each limited role, on the other team's objects.

use super::{BLOG_PASSWORD, User};
use crate::everyday::common::{own, run};
use anyhow::{Context, Result, ensure};
use skep_conformance::Lab;
use std::collections::BTreeSet;

/// A unit test keeps this table equal to the router.
const TABLE: &str = include_str!("../../../../../crates/api/src/access/route_table.rs");
const METHODS: [&str; 4] = ["GET", "POST", "PUT", "DELETE"];
/// These never end, and are tried through the clients.
const ENDLESS: [&str; 2] = ["/events", "/skep/changes"];

/// The address keeps a login on the node's loopback interface.
const BODY: &str = "data = {\"serveraddress\":\"127.0.0.1:1\"}\nheader = \"Content-Type: application/json\"\n";

/// What a `deploy` identity of another stack can read.
const LISTS: &str = "/_ping /version /info /skep/load /nodes /nodes/{name} /skep/certificates /services /tasks /secrets \
    /configs /networks /networks/ /volumes /skep/volumes /containers/json /images/json /skep/images \
    /skep/ports/conflicts /skep/forks /skep/alerts /skep/releases /skep/requests";
/// What the role `view` can read besides.
const FOR_VIEWERS: &str = "/skep/nodes/health /skep/networks/trace /skep/networks/verify /skep/alerts/settings \
    /skep/standbys /services/{name} /services/{name}/why /services/{name}/logs /tasks/{name} \
    /tasks/{name}/why /tasks/{name}/logs /skep/stacks/{name}/logs /skep/stacks/{name}/releases /secrets/{name} \
    /configs/{name} /networks/{name} /containers/{name}/json /containers/{name}/logs /containers/{name}/events \
    /containers/{name}/stats /containers/{name}/top /volumes/{name} /skep/stacks/{name}/variables \
    /skep/stacks/{name}/outcomes /services/{name}/usage /nodes/{name}/usage /skep/stacks/{name}/usage \
    /skep/stacks/{name}/events";

pub(super) fn try_every_route(lab: &Lab, developer: &User<'_>, viewer: &User<'_>) -> Result<()> {
    let create = "config create --label com.docker.stack.namespace=blog blog_page -";
    own(lab.node(1)).ok_with_input(&create.split(' ').collect::<Vec<_>>(), BLOG_PASSWORD)?;
    let before = run(lab.node(1), "service inspect blog_web")?;
    let reads = |routes: &str| routes.split(' ').map(|route| format!("GET {route}")).collect::<BTreeSet<_>>();

    let (accepted, seen) = send_all(developer)?;
    let expected = &reads(LISTS) | &["POST /build/check".to_owned()].into();
    ensure!(accepted == expected, "deploy: {:?}", Vec::from_iter(accepted.symmetric_difference(&expected)));
    ensure!(!seen.contains("blog") && !seen.contains("SWMTKN"), "{seen}");

    let (accepted, seen) = send_all(viewer)?;
    let expected = &reads(LISTS) | &reads(FOR_VIEWERS);
    ensure!(accepted == expected, "view: {:?}", Vec::from_iter(accepted.symmetric_difference(&expected)));
    ensure!(seen.contains("PASSWORD=(hidden)") && !seen.contains(BLOG_PASSWORD) && !seen.contains("SWMTKN"), "{seen}");
    ensure!(!seen.contains("cGFzc3dvcmQtb2Yt"), "the password is in a response as Base64");
    ensure!(run(lab.node(1), "service inspect blog_web")? == before, "a request has changed the service");
    Ok(())
}

/// Returns the requests that succeed, as `METHOD ROUTE`, and all their responses.
fn send_all(user: &User<'_>) -> Result<(BTreeSet<String>, String)> {
    let table = TABLE.split("pub(super) struct MatchedRoute").next().context("no table")?;
    let routes: BTreeSet<&str> =
        table.split('"').skip(1).filter(|text| text.starts_with('/') && !ENDLESS.contains(text)).collect();
    ensure!(routes.len() > 100, "{routes:?}");
    let host = user.variables[0].1.replace("tcp://", "https://");
    let directory = user.directory.display();
    let mut requests = Vec::new();
    let mut transfers = Vec::new();
    for (route, method) in routes.iter().flat_map(|route| METHODS.map(|method| (route, method))) {
        let query = "stdout=1&stream=0&path=/&service=blog_web&image=blog_web&repo=blog_web&t=blog_web&version=1";
        let query = if route.starts_with("/skep/stacks") { "stdout=1" } else { query };
        let body = if method == "GET" { "" } else { BODY };
        transfers.push(format!(
            "url = \"{host}{}?{query}\"\nrequest = {method}\n{body}cacert = {directory}/ca.pem\ncert = {directory}/cert.pem\n\
             key = {directory}/key.pem\nmax-time = 60\nwrite-out = \"\\n=== %{{http_code}}\\n\"\n",
            fill_in(route)
        ));
        requests.push(format!("{method} {route}"));
    }
    user.write("requests", &transfers.join("next\n"))?;
    let output = user.lab.outside_ok(&["curl", "-sS", "-K", &format!("{directory}/requests")])?;
    let mut accepted = BTreeSet::new();
    let mut seen = String::new();
    let mut broken = Vec::new();
    let mut rest = output.as_str();
    for request in requests {
        let (body, after) = rest.split_once("=== ").with_context(|| format!("no response to {request}"))?;
        let asks_registry = body.contains("127.0.0.1:1");
        if !asks_registry && after.starts_with(['0', '5']) {
            broken.push(format!("{request}: {} {body}", &after[..3]));
        }
        if after.starts_with('2') {
            accepted.insert(request);
            seen += body;
        }
        rest = &after[3..];
    }
    ensure!(broken.is_empty(), "{broken:#?}\naccepted: {accepted:?}");
    Ok((accepted, seen))
}

/// Puts the name of one of the other team's objects into a route.
fn fill_in(route: &str) -> String {
    let name = match route.trim_start_matches("/skep").split('/').nth(1).unwrap_or_default() {
        "services" => "blog_web",
        "tasks" | "containers" => "blog_web.1",
        "secrets" => "blog_key",
        "configs" => "blog_page",
        "networks" => "blog_default",
        "volumes" => "blog_data",
        "nodes" => "h3",
        "distribution" => "127.0.0.1:1/web/json",
        _ => "blog",
    };
    let rest = if route.starts_with("/images") { "blog_web/json" } else { name };
    let named = route.replace("{*name}", rest).replace("{*rest}", "images/blog_web");
    ["{name}", "{id}", "{alias}"].iter().fold(named, |path, parameter| path.replace(parameter, name))
}
