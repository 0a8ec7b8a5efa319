//! Deploys the examples of `docs/start/from-traefik.md` as one stack, and checks that each does what its labels did.

use super::super::common::{own, run};
use super::common::{SERVER, await_log_line, await_status, expect, form_with_secrets};
use crate::swarm::settled;
use anyhow::{Result, ensure};
use serde_json::json;
use skep_conformance::{HostNodejs, Lab, Node};
use std::fs;

const PAGE: &str = include_str!("../../../../../../docs/start/from-traefik.md");
const EXAMPLES: usize = 10;

pub(crate) fn run_scenario(lab: &Lab) -> Result<()> {
    form_with_secrets(lab)?;
    let manager = lab.node(1);
    let kind = "-x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30 -subj /CN=teams -keyout -";
    let make = format!("openssl req {kind} -addext 'subjectAltName=DNS:*.teams.example.com'");
    let pem = lab.outside_ok(&["sh", "-c", &make])?;
    let certificate = manager.scratch().join("teams.pem");
    fs::write(&certificate, &pem)?;
    manager.ok_with_input(&["secret", "create", "teams", "-"], &pem)?;
    own(manager).ok_with_input(&["stack", "deploy", "--detach", "-c", "-", "site"], &compose_file()?)?;
    for name in (1..=EXAMPLES).map(|number| format!("site_example{number}")).chain(["site_authelia".into()]) {
        settled(manager, &name, 1)?;
    }
    for host in ["app", "shop", "chat", "nas", "a.teams"] {
        await_status(lab, 200, &format!("https://{host}.example.com/"), &[])?;
    }
    await_status(lab, 302, "https://wiki.example.com/", &[])?;
    for node in lab.nodes() {
        check_examples(lab, node)?;
        let trust = ["--no-insecure", "--cacert", &certificate.to_string_lossy()];
        expect(lab, node, 200, "https://red.teams.example.com/", &trust)?;
        expect(lab, node, 404, "https://red.teams.example.com/", &["-H", "Host: a.b.teams.example.com"])?;
    }
    await_log_line(lab, "site_example10", |line| line["path"] == "/large")?;

    // A name that has used the wildcard's certificate keeps it until it has its own.
    run(&own(manager), "service update -d --publish-add red.teams.example.com/own:8000/https site_example1")?;
    run(&own(manager), "service rm site_example8")?;
    await_status(lab, 404, "https://red.teams.example.com/", &[])?;
    let trust = ["--no-insecure", "--cacert", &certificate.to_string_lossy()];
    expect(lab, manager, 200, "https://red.teams.example.com/own", &trust).map(drop)
}

fn compose_file() -> Result<String> {
    let nodejs = HostNodejs::find()?;
    let app = json!({
        "image": "busybox",
        "command": [nodejs.program, "-e", SERVER.replace('$', "$$")],
        "volumes": nodejs.volumes(),
        "secrets": ["app.test"],
    });
    let mut file = format!("secrets: {{app.test: {{external: true}}}}\nservices:\n  authelia: &app {app}\n");
    let blocks: Vec<&str> = PAGE.split("```yaml\n").skip(1).filter_map(|rest| rest.split("```").next()).collect();
    ensure!(blocks.len() == EXAMPLES, "each example of the page needs its check");
    for (block, number) in blocks.iter().zip(1..) {
        file += &format!("  example{number}:\n    <<: *app\n");
        file.extend(block.lines().map(|line| format!("    {line}\n")));
    }
    Ok(file)
}

fn check_examples(lab: &Lab, node: &Node) -> Result<()> {
    let get = |status, url: &str, options: &[&str]| expect(lab, node, status, url, options);
    ensure!(get(308, "http://app.example.com/a", &[])?.header("location") == "https://app.example.com/a");
    ensure!(get(200, "https://app.example.com/api/users", &[])?.echo()?["url"] == "/users");
    get(401, "https://admin.example.com/", &[])?;
    get(200, "https://admin.example.com/", &["-u", "ann:pw"])?;
    let seen = get(200, "https://wiki.example.com/", &["-b", "session=ann"])?.echo()?;
    ensure!(seen["headers"]["remote-user"] == "ann", "{seen}");
    let shop = get(200, "https://shop.example.com/", &[])?;
    let headers = ["strict-transport-security", "x-frame-options", "x-powered-by"].map(|name| shop.header(name));
    ensure!(headers == ["max-age=31536000; includeSubDomains", "DENY", ""], "{headers:?}");
    ensure!(shop.echo()?["headers"]["x-tenant"] == "shop", "{shop:?}");
    ensure!(get(308, "https://www.example.com/a?b", &[])?.header("location") == "https://example.com/a?b");
    get(200, "https://example.com/", &[])?;
    get(200, "http://status.example.com/", &[])?;
    get(404, "https://status.example.com/", &[])?;
    let chat = get(200, "https://chat.example.com/large", &["--compressed"])?;
    ensure!(chat.header("set-cookie").starts_with("server=") && !chat.header("content-encoding").is_empty());
    Ok(())
}
