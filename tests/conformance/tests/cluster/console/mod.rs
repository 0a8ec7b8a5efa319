//! The web console, by `curl` and in Chromium, and `skep top`.

use crate::everyday::common::{becomes, build, configure, create, form, holds, own, run, shell};
use crate::everyday::https::own_certificate;
use crate::swarm::{leader, settled};
use crate::{Scenario, say};
use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use skep_conformance::terminal::Terminal;
use skep_conformance::{KillOnDrop, Lab, Node, Options, client, wait};
use std::io::{BufRead, BufReader};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "console_users_and_top",
        options: || Options::for_test(2),
        run: |lab| users_and_top(lab),
        every_client: false,
    },
    Scenario {
        name: "console_in_chromium",
        options: || Options::for_test(4).hosts(&["one", "two", "three", "four"]),
        run: |lab| in_chromium(lab),
        every_client: false,
    },
    Scenario {
        name: "console_explains_last_night",
        options: || Options::for_test(2).hosts(&["one", "two"]),
        run: |lab| last_night(lab),
        every_client: false,
    },
];

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
const PASSWORD: &str = "a long password";

/// Starts the daemon's console with one user per role, named after the role.
fn serve_users(node: &Node) -> Result<()> {
    let skep = client::environment("SKEP_TEST_SKEP").display().to_string();
    for role in ["look", "change"] {
        shell(node, &format!("echo {PASSWORD} | {skep} console adduser --role {role} {role}"))?;
    }
    configure(node, r#"{"console": ":8443"}"#)
}

/// Returns the response body and status code, separated by a space.
fn ask(node: &Node, token: &str, request: &str, more: &[&str]) -> Result<String> {
    let (method, path) = request.split_once(' ').context("no path")?;
    let proof = format!("Authorization: Bearer {token}");
    let url = format!("https://127.0.0.1:8443{path}");
    node.inside_ok(
        &[
            &[
                "curl",
                "-sSk",
                "--http1.1",
                "--path-as-is",
                "-m",
                "30",
                "-w",
                " %{http_code}",
                "-X",
                method,
                "-H",
                &proof,
                &url,
            ],
            more,
        ]
        .concat(),
    )
}

fn log_in(node: &Node, user: &str, password: &str) -> Result<String> {
    let said = ask(node, "", "POST /session", &["-d", &json!({"user": user, "password": password}).to_string()])?;
    let response: Value = serde_json::from_str(said.strip_suffix(" 200").with_context(|| said.clone())?)?;
    Ok(response["token"].as_str().context("no token")?.to_owned())
}

fn users_and_top(lab: &Lab) -> Result<()> {
    let manager = lab.node(1);
    serve_users(manager)?;
    form(lab, 1)?;
    let script = "echo logged; exec sleep 100000";
    let flags = ["service", "create", "-d", "--name", "web", "-e", "KEY=s3cret", "--constraint", "node.role==worker"];
    manager.ok(&[&flags[..], &["busybox", "sh", "-c", script]].concat())?;
    let task = settled(manager, "web", 1)?.remove(0);
    top(manager)?;

    let look = wait::until("the console", || log_in(manager, "look", PASSWORD))?;
    let change = log_in(manager, "change", PASSWORD)?;
    let inspect = format!("GET /api/containers/{}/json", task.id);
    for request in ["GET /api/services", "GET /api/tasks", &inspect] {
        let hidden = ask(manager, &look, request, &[])?;
        let shown = ask(manager, &change, request, &[])?;
        ensure!(
            hidden.contains("KEY=(hidden)") && !hidden.contains("s3cret") && shown.contains("KEY=s3cret"),
            "{hidden}"
        );
        ensure!(ask(manager, "guessed", request, &[])?.ends_with(" 401"));
        ensure!(ask(manager, &change, request, &["-H", "Origin: https://other.example"])?.ends_with(" 403"));
    }
    let terminal = format!("POST /terminal/{}", task.id);
    let file = format!("GET /api/containers/{}/archive?path=/proc/1/environ", task.id);
    for request in [
        "GET /api/swarm",
        "GET /api/nodes/../swarm",
        "DELETE /api/services/web",
        "POST /run/diff",
        "PUT /upload/x",
        &terminal,
        &file,
    ] {
        ensure!(ask(manager, &look, request, &["-d", "{}"])?.ends_with(" 403"), "{request}");
    }
    identity_logs_in(manager)?;
    ensure!(ask(manager, &change, "DELETE /api/services/web", &[])?.ends_with("200"));
    ensure!(run(&own(manager), "access log -n 1")?.contains("change (console)"));
    ensure!(std::fs::read_to_string(manager.log_path())?.contains("change from 127.0.0.1: DELETE /api/services/web"));
    ensure!(!lab.logs().contains(PASSWORD) && !lab.logs().contains(&change));

    shell(manager, &format!("{} console rmuser change", client::environment("SKEP_TEST_SKEP").display()))?;
    becomes(" 401", || ask(manager, &change, "GET /api/info", &[]))?;
    ensure!(ask(manager, &look, "GET /api/info", &[])?.ends_with(" 200"));
    ensure!((0..10).all(|_| log_in(manager, "look", "wrong").is_err()));
    ensure!(format!("{:?}", log_in(manager, "look", PASSWORD)).contains("wait five minutes"));

    // The console stops when the daemon is killed, and is restarted with the next daemon or after it exits.
    manager.kill_daemon()?;
    wait::until("the console's end", || holds(ask(manager, "", "GET /session", &[]).is_err()))?;
    manager.start_daemon()?;
    wait::until("the next console", || log_in(manager, "look", PASSWORD))?;
    shell(manager, "pkill -9 -f 'console --until-[e]of'")?;
    wait::until("a third console", || log_in(manager, "look", PASSWORD))?;
    renewed_certificate(manager)
}

/// An identity sees only its stack.
fn identity_logs_in(manager: &Node) -> Result<()> {
    let password = run(&own(manager), "access create dev --role deploy --stack shop --console")?;
    let token = log_in(manager, "dev", &password)?;
    ensure!(ask(manager, &token, "GET /api/services", &[])?.starts_with("[]"));
    for (request, status) in
        [("POST /run/doctor", " 403"), ("GET /api/swarm", " 403"), ("POST /terminal/web.1", " 404")]
    {
        let said = ask(manager, &token, request, &["-d", "{}"])?;
        ensure!(said.ends_with(status), "{request}: {said}");
    }
    let update = ask(manager, &token, "POST /run/update", &["-d", r#"{"name": "web", "image": "busybox"}"#])?;
    ensure!(update.contains("not found"), "{update}");
    run(&own(manager), "access rm dev")?;
    becomes(" 401", || ask(manager, &token, "GET /api/info", &[])).map(drop)
}

fn renewed_certificate(node: &Node) -> Result<()> {
    let kind = "-x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=console -addext subjectAltName=IP:127.0.0.1";
    let renew = || shell(node, &format!("cd /etc/skep; openssl req {kind} -keyout - >new.pem; mv new.pem own.pem"));
    let verified = || shell(node, "curl -sS --cacert /etc/skep/own.pem https://127.0.0.1:8443/session");
    renew()?;
    ensure!(verified().is_err(), "the self-signed certificate was taken for the given one");
    configure(node, r#"{"console": ":8443", "console-cert": "/etc/skep/own.pem"}"#)?;
    becomes("hasUsers", verified)?;
    renew()?;
    becomes("hasUsers", verified).map(drop)
}

fn top(manager: &Node) -> Result<()> {
    let skep = own(manager);
    create(&skep, "zulu", "--constraint node.labels.none==1 busybox")?;
    let tables = becomes("no suitable node", || run(&skep, "top"))?;
    let names: Vec<&str> = tables.lines().filter_map(|line| line.split(' ').next()).collect();
    ensure!(names[3..] == ["", "SERVICE", "zulu", "web", "", "TASK", "zulu.1", "web.1"], "{tables}");
    let mut terminal = Terminal::start(&skep.command(&["top"]), 24, 120)?;
    terminal.expect("[Services 2, 1 in trouble]")?;
    for (keys, shown) in
        [("3\x1b[Bl", "| logged"), ("\x03", "[Tasks 2"), ("s", "/ #"), ("echo $((6 * 7))$KEY; exit\n", "42s3cret")]
    {
        terminal.shown.clear();
        terminal.send(keys)?;
        terminal.expect(shown)?;
    }
    terminal.expect("[Tasks 2")?;
    terminal.send("q")?;
    ensure!(terminal.finish()?.ends_with("\x1b[?1049l"), "the screen was not given back");
    Ok(())
}

fn in_chromium(lab: &Lab) -> Result<()> {
    let home = lab.node(2);
    copy_scripts(home)?;
    shell(home, &format!("cd {}; sh check.sh >&2", script_directory(home)))?;
    let worker = lab.node(4);
    [home, worker].into_iter().try_for_each(serve_users)?;
    form(lab, 3)?;
    run(worker, "volume create far-data")?;
    shell(
        worker,
        &format!("tar -c /etc/hostname | {} import - far-image", client::environment("SKEP_TEST_SKEP").display()),
    )?;
    build(lab.node(1), "web", "first")?;
    build(lab.node(1), "web:2", "second")?;
    own_certificate(home, "shop.test")?;
    run_script(lab, home, "browser.js")
}

fn last_night(lab: &Lab) -> Result<()> {
    let home = lab.node(1);
    copy_scripts(home)?;
    form(lab, 1)?;
    build(home, "web", "first")?;
    own_certificate(home, "shop.test")?;
    run_script(lab, home, "last_night.js")
}

fn script_directory(node: &Node) -> String {
    node.scratch().join("browser").display().to_string()
}

fn copy_scripts(node: &Node) -> Result<()> {
    let directory = script_directory(node);
    let modules = client::environment("SKEP_TEST_CONSOLE_MODULES").display().to_string();
    let files = format!("{ROOT}/tests/conformance/tests/cluster/console/*.* {ROOT}/crates/console/web");
    shell(node, &format!("mkdir {directory}; cd {directory}; cp -r {files} .; cp -r {modules} node_modules")).map(drop)
}

/// The script has the steps, and says on its output which fault it needs.
fn run_script(lab: &Lab, home: &Node, name: &str) -> Result<()> {
    let directory = script_directory(home);
    let skep = client::environment("SKEP_TEST_SKEP").display().to_string();
    let pictures = if std::env::var_os("SKEP_TEST_WRITE_PICTURES").is_some() {
        format!("{ROOT}/docs/pictures")
    } else {
        directory.clone()
    };
    let script = format!("cd {directory}; exec node {name} {skep} {pictures} '{PASSWORD}' 2>&1");
    let mut browser = KillOnDrop(home.spawn_inside(&["sh", "-c", &script])?);
    let mut said = Vec::new();
    for line in BufReader::new(browser.0.stdout.take().context("no output")?).lines() {
        match line?.as_str() {
            "kill the leader" => leader(lab, home)?.kill_daemon()?,
            "kill this daemon" => home.kill_daemon()?,
            "start this daemon" => home.start_daemon()?,
            "restart this daemon" => home.kill_daemon().and_then(|()| home.start_daemon())?,
            "reboot the second node" => {
                let node = lab.node(2);
                node.power_off().and_then(|()| node.power_on()).and_then(|()| node.start_daemon())?;
            }
            "done" => return Ok(()),
            figure if figure.starts_with("measured: ") => say(figure),
            other => said.push(other.to_owned()),
        }
    }
    bail!("{}", said.join("\n"))
}
