//! What a route changes in requests and responses.

use super::super::common::{own, refused, run};
use super::common::{ON_H2, await_status, expect, form_with_secrets, start_app};
use anyhow::{Context, Result, ensure};
use skep_conformance::{Lab, Node, wait};
use std::collections::BTreeSet;

const PAGE: &str = "<h1>Back soon</h1>";

pub(crate) fn run_scenario(lab: &Lab) -> Result<()> {
    form_with_secrets(lab)?;
    let skep = own(lab.node(1));
    skep.ok_with_input(&["config", "create", "sorry", "-"], PAGE)?;
    let routes = "-p app.test:8000/https -p app.test/api:8000/https -p app.test/h2:8001/https \
        -p app.test/tls:8443/https -p app.test/closed:8999/https -p old.test/docs:8000/https -p both.test:8000/https";
    let settings = "--https-strip-prefix @/api=true --https-strip-prefix @/h2=true --https-task-protocol @/h2=h2c \
        --https-task-protocol @/tls=https --https-compress true --https-hsts true --https-plain @both.test=also \
        --https-error-page sorry --https-timeout 2s --https-request-headers Host:inner.test";
    let words = [
        "--https-request-headers",
        "X-Tenant: a, b",
        "--https-response-headers",
        "X-Powered-By:",
        "--https-redirect",
        "@old.test=302 https://app.test/manual/",
    ];
    start_app(lab, "app", 1, &format!("{ON_H2} {routes} {settings}"), &words)?;
    await_status(lab, 200, "https://app.test/", &[])?;
    for node in lab.nodes() {
        requests(lab, node).and_then(|()| responses(lab, node)).with_context(|| node.name().to_owned())?;
    }
    let why = run(&skep, "service why app")?;
    ensure!(why.contains("on port 8000: no response within the https-timeout"), "{why}");
    refused(&skep, "config rm sorry", "in use by the following service: app")?;
    run(&skep, "service update -d --https-maintenance true app")?;
    await_status(lab, 503, "https://app.test/", &[])?;
    ensure!(expect(lab, lab.node(1), 503, "https://app.test/", &[])?.body == PAGE);
    sticky_cookie(lab)
}

fn requests(lab: &Lab, node: &Node) -> Result<()> {
    for (path, url, version) in [("/api/a?b", "/a?b", "1.1"), ("/api", "/", "1.1"), ("/h2/a", "/a", "2.0")] {
        for client in ["--http1.1", "--http2"] {
            let options = [client, "-d", "form", "-H", "X_Tenant: mine"];
            let seen = expect(lab, node, 200, &format!("https://app.test{path}"), &options)?.echo()?;
            let headers = &seen["headers"];
            ensure!(seen["url"] == url && seen["httpVersion"] == version && seen["body"] == "form", "{seen}");
            ensure!(headers["x-forwarded-prefix"].as_str().is_some_and(|prefix| path.starts_with(prefix)), "{seen}");
            ensure!(headers["x-tenant"] == "a, b" && headers["x_tenant"].is_null(), "{seen}");
            ensure!(headers[if version == "2.0" { ":authority" } else { "host" }] == "inner.test", "{seen}");
        }
    }
    ensure!(expect(lab, node, 200, "https://app.test/tls/a", &[])?.echo()?["url"] == "/tls/a");
    let seen = expect(lab, node, 200, "https://app.test/api?q=é", &["--http1.1"])?.echo()?;
    ensure!(seen["url"] == "/?q=%C3%A9" && seen["headers"]["x-forwarded-port"] == "443", "{seen}");
    let plain = expect(lab, node, 200, "http://both.test/", &[])?;
    ensure!(plain.echo()?["headers"]["x-forwarded-proto"] == "http", "{plain:?}");
    ensure!(plain.header("strict-transport-security").is_empty(), "{plain:?}");
    Ok(())
}

fn responses(lab: &Lab, node: &Node) -> Result<()> {
    for encoding in ["gzip", "zstd"] {
        let options = ["--compressed", "-H", &format!("Accept-Encoding: {encoding}")];
        let response = expect(lab, node, 200, "https://app.test/large", &options)?;
        ensure!(response.echo()?["padding"].as_str().map(str::len) == Some(50_000));
        let headers = ["content-encoding", "etag", "x-powered-by", "strict-transport-security", "skep-task"];
        let headers = headers.map(|name| response.header(name));
        let tag = format!("\"1-skep-{encoding}\"");
        ensure!(headers == [encoding, &tag, "", "max-age=31536000", ""], "{headers:?}");
        let saved = expect(lab, node, 200, "https://app.test/", &["-X", "PUT", "-H", &format!("If-Match: {tag}")])?;
        ensure!(saved.echo()?["headers"]["if-match"] == "\"1\"", "{saved:?}");
        let cached = expect(lab, node, 304, "https://app.test/large", &["-H", &format!("If-None-Match: {tag}")])?;
        ensure!(cached.header("etag") == tag, "{cached:?}");
    }
    ensure!(expect(lab, node, 200, "https://app.test/large", &[])?.header("content-encoding").is_empty());
    for (status, path, location) in [(302, "/api?a", "/api/?a"), (301, "/api/directory", "/api/directory/")] {
        let moved = expect(lab, node, status, &format!("https://app.test{path}"), &["-H", "Accept: text/html"])?;
        ensure!(moved.header("location") == location, "{moved:?}");
    }
    let moved = expect(lab, node, 302, "https://old.test/docs/a?b", &[])?;
    ensure!(moved.header("location") == "https://app.test/manual/a?b", "{moved:?}");
    for (status, path) in [(502, "/closed"), (504, "/hang")] {
        let response = expect(lab, node, status, &format!("https://app.test{path}"), &["-d", "form"])?;
        ensure!(response.body == PAGE, "{response:?}");
    }
    Ok(())
}

fn sticky_cookie(lab: &Lab) -> Result<()> {
    start_app(lab, "sticky", 4, "-p sticky.test:8000/https --https-sticky-cookie true", &[])?;
    let url = "https://sticky.test/";
    let visit = |node: &Node, cookie: &str| {
        let response = expect(lab, node, 200, url, &["-H", &format!("Cookie: a=b; {cookie}")])?;
        let cookie = response.header("set-cookie").split(';').next().unwrap_or_default().to_owned();
        anyhow::Ok((response.echo()?["task"].to_string(), cookie))
    };
    let mut visitors = BTreeSet::new();
    for node in lab.nodes() {
        visitors = wait::until("all four tasks", || {
            let seen = (0..16).map(|_| visit(node, "skep-task=0")).collect::<Result<BTreeSet<_>>>()?;
            ensure!(seen.len() == 4, "{seen:?}");
            Ok(seen)
        })?;
    }
    for (task, cookie) in &visitors {
        for node in lab.nodes().iter().cycle().take(6) {
            ensure!(visit(node, cookie)? == (task.clone(), String::new()), "{cookie} through {}", node.name());
        }
    }
    Ok(())
}
