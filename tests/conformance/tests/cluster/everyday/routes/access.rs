//! Who may use a route: passwords, address ranges and forward authentication.

use super::super::common::{becomes, own, refused, run};
use super::common::{ON_H2, await_log_line, await_status, expect, form_with_secrets, htpasswd, start_app};
use anyhow::{Result, ensure};
use skep_conformance::{Lab, Node};

const ANN: [&str; 2] = ["-u", "ann:pw"];
const SESSION: [&str; 2] = ["-b", "session=ann"];

pub(crate) fn run_scenario(lab: &Lab) -> Result<()> {
    form_with_secrets(lab)?;
    let routes = ["app.test", "app.test/admin", "app.test/admin/open", "office.test", "sso.test"];
    let routes = routes.map(|place| format!("-p {place}:8000/https")).join(" ");
    let settings = "--https-basic-auth @/admin=staff --https-basic-auth @app.test/admin/open=off \
        --https-allow @office.test=10.99.0.200/32 --https-access-log true --https-open-preflight @sso.test=true \
        --https-forward-auth @sso.test=http://login:9091/api/authz";
    start_app(lab, "app", 1, &format!("{ON_H2} {routes} {settings}"), &[])?;
    await_status(lab, 200, "https://app.test/", &[])?;
    lab.outside_ok(&["ip", "address", "add", "10.99.0.200/24", "dev", "br0"])?;
    let skep = own(lab.node(1));
    // Nothing passes while the authentication service is missing.
    expect(lab, lab.node(1), 503, "https://sso.test/", &SESSION)?;
    becomes("https-forward-auth names login, which is no service", || run(&skep, "service why app"))?;
    start_app(lab, "login", 1, "--constraint node.hostname==h1", &[])?;
    await_status(lab, 200, "https://sso.test/", &SESSION)?;
    for node in lab.nodes() {
        passwords(lab, node)?;
        forward_auth(lab, node)?;
        preflights(lab, node)?;
        for (status, place) in [(401, "app.test/admin"), (302, "sso.test"), (200, "app.test/.well-known/skep/health")] {
            expect(lab, node, status, &format!("https://{place}"), &["--head", "--http2"])?;
        }
        expect(lab, node, 403, "https://office.test/", &["-H", "X-Forwarded-For: 10.99.0.200"])?;
        expect(lab, node, 200, "https://office.test/", &["--interface", "10.99.0.200"])?;
    }
    await_log_line(lab, "app", |line| line["user"] == "ann" && line["host"] == "sso.test")?;
    await_log_line(lab, "app", |line| line["user"] == "ann" && line["path"] == "/admin/x")?;
    mistakes(lab)?;
    deploy_without_the_authentication_service(lab)?;

    skep.ok_with_input(&["secret", "update", "staff", "-"], &htpasswd(lab, "-m", "bob")?)?;
    await_status(lab, 401, "https://app.test/admin", &ANN)?;
    await_status(lab, 200, "https://app.test/admin", &["-u", "bob:pw"])?;
    // A setting keeps its secret when the stack's label changes, until it names another one.
    skep.ok_with_input(&["secret", "create", "shop_staff", "-"], &htpasswd(lab, "-s", "eve")?)?;
    run(&skep, "service update -d --label-add com.docker.stack.namespace=shop app")?;
    refused(&skep, "secret rm staff", "is in use")?;
    await_status(lab, 200, "https://app.test/admin", &["-u", "bob:pw"])?;
    run(&skep, "service update -d --https-basic-auth @/admin=shop_staff app")?;
    await_status(lab, 200, "https://app.test/admin", &["-u", "eve:pw"])?;
    run(&skep, "service update -d --https-basic-auth @/admin=/staff --label-add skep.https-basicauth=staff app")?;
    await_status(lab, 200, "https://app.test/admin", &["-u", "bob:pw"])?;
    becomes("did you mean skep.https-basic-auth?", || run(&skep, "service why app"))?;
    run(&skep, "service update -d --https-basic-auth @/admin= app")?;
    await_status(lab, 200, "https://app.test/admin", &[])
}

fn passwords(lab: &Lab, node: &Node) -> Result<()> {
    let refusal = expect(lab, node, 401, "https://app.test/admin/x", &[])?;
    ensure!(refusal.header("www-authenticate").starts_with("Basic realm="), "{refusal:?}");
    expect(lab, node, 401, "https://app.test/admin", &["-u", "ann:wrong"])?;
    expect(lab, node, 401, "https://app.test/admin", &["-H", "skep-hops: 1", "-H", "X-Real-IP: 10.0.0.1"])?;
    let seen = expect(lab, node, 200, "https://app.test/admin/x", &["-u", "ann:pw", "-H", "X-Forwarded-User: root"])?;
    ensure!(seen.echo()?["headers"]["x-forwarded-user"] == "ann", "{seen:?}");
    expect(lab, node, 200, "https://app.test/admin/open", &[])?;
    // A password is never asked for without TLS.
    expect(lab, node, 308, "http://app.test/admin", &[])?;
    for (path, status) in [("/admin/open/..", 401), ("/%61dmin", 401), ("//admin", 400), ("/Admin/x", 400)] {
        expect(lab, node, status, &format!("https://app.test{path}"), &[])?;
    }
    Ok(())
}

fn forward_auth(lab: &Lab, node: &Node) -> Result<()> {
    let lie = ["-d", "x", "-H", "X-Original-URL: https://sso.test/public", "-H", "X-Forwarded-Uri: /public"];
    // Over HTTP/2, curl fails if a refusal arrives before it has sent the body: it ends the stream short of its length.
    let refusal = expect(lab, node, 302, "https://sso.test/a?b", &[&lie[..], &["--http1.1"]].concat())?;
    ensure!(refusal.header("location") == "https://login.test/?POST=https://sso.test/a?b", "{refusal:?}");
    ensure!(refusal.body == "log in");
    let response = expect(lab, node, 200, "https://sso.test/a", &["-b", "session=ann", "-d", "form"])?;
    let seen = response.echo()?;
    ensure!(seen["body"] == "form" && seen["headers"]["remote-user"] == "ann", "{seen}");
    ensure!(seen["headers"]["x-other"].is_null() && response.header("set-cookie") == "renewed=1", "{response:?}");
    ensure!(expect(lab, node, 502, "https://sso.test/crash", &SESSION)?.header("set-cookie") == "renewed=1");
    let claims = ["-H", "Remote-User: root", "-H", "Remote_User: root"];
    let seen = expect(lab, node, 200, "https://sso.test/public", &claims)?;
    ensure!(!seen.body.contains("root"), "{seen:?}");
    // The same tasks are behind this open route.
    let seen = expect(lab, node, 200, "https://app.test/", &claims)?;
    ensure!(!seen.body.contains("root"), "{seen:?}");
    Ok(())
}

fn preflights(lab: &Lab, node: &Node) -> Result<()> {
    let options =
        ["-XOPTIONS", "-HOrigin: https://a.test", "-HAccess-Control-Request-Method: PUT", "-HRemote-User: root"];
    let seen = expect(lab, node, 200, "https://sso.test/a", &options)?;
    ensure!(!seen.body.contains("root"), "{seen:?}");
    expect(lab, node, 302, "https://sso.test/a", &options[..2])?;
    expect(lab, node, 302, "https://sso.test/a", &options[1..])?;
    expect(lab, node, 401, "https://app.test/admin", &options).map(drop)
}

fn mistakes(lab: &Lab) -> Result<()> {
    let skep = own(lab.node(1));
    refused(&skep, "service update -d --https-basic-auth missing app", "secret not found: missing")?;
    refused(&skep, "service update -d --https-basic-auth app.test app", "is not an htpasswd file")?;
    refused(
        &skep,
        "service update -d --https-allow @/private=10.0.0.1 app",
        "publish app.test/private:8000/https too",
    )?;
    refused(&skep, "service update -d --publish-add b.test:8000 app", "write HOST[/PATH]:PORT/https")?;
    refused(&skep, "secret rm staff", "in use by the following service: app")?;
    let outcome = skep.ok_with_input(&["secret", "update", "staff", "-"], "ann:hunter2");
    let said = format!("{:#}", outcome.err().unwrap_or_else(|| anyhow::anyhow!("it was accepted")));
    ensure!(said.contains("line 1 has no complete") && !said.contains("hunter2"), "{said}");
    Ok(())
}

fn deploy_without_the_authentication_service(lab: &Lab) -> Result<()> {
    let file = lab.node(1).scratch().join("wiki.yaml");
    let text = "services:\n  web:\n    image: busybox\n    deploy: {replicas: 0}\n    \
        x-skep: {https: 'wiki.test:80', https-forward-auth: 'http://typo:9091/'}\n";
    std::fs::write(&file, text)?;
    let skep = own(lab.node(1));
    let refusal = skep.refused(&["stack", "deploy", "--detach=false", "-c", &file.to_string_lossy(), "wiki"])?;
    ensure!(refusal.contains("https-forward-auth names typo, which is no service"), "{refusal}");
    run(&skep, "stack rm wiki").map(drop)
}
