//! Ordinary mistakes in a deployment: each one must end the command with an error that names its cause.

use crate::Scenario;
use anyhow::{Context, Result, ensure};
use skep_conformance::host::HOST_ADDRESS;
use skep_conformance::{Cli, Host, wait};
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

pub(crate) const OWN: &[Scenario] = &[
    ("mistakes_in_a_stack_end_with_their_cause", stack_mistakes),
    ("mistakes_in_an_update_end_with_their_cause", update_mistakes),
    ("mistakes_are_not_assumed_of_slow_tasks", slow_tasks),
    ("mistakes_of_the_port_leave_the_site_up", wrong_port_is_rolled_back),
];

/// Number of deployments that run at the same time.
const AT_ONCE: usize = 10;
const SLEEP: &str = "command: sleep 1000";
const HTTPD: &str = "command: httpd -f -p 8000 -h /etc";

/// The settings of a service `app` in YAML's flow style, further lines of its compose file, and the texts that the
/// error must contain.
type Mistake = (String, &'static str, &'static [&'static str]);

fn mistakes() -> Vec<Mistake> {
    let check = |test: &str| format!("{SLEEP}, healthcheck: {{test: '{test}', interval: 200ms, retries: 2}}");
    let deploy = |settings: &str| format!("{SLEEP}, deploy: {{{settings}}}");
    let awaits = |condition: &str| format!("{SLEEP}, depends_on: {{other: {{condition: {condition}}}}}");
    vec![
        (
            "command: sh -c 'echo DATABASE_URL is not set; exit 7'".into(),
            "",
            &["exit code 7", "DATABASE_URL is not set"],
        ),
        ("command: sh -c 'echo on a terminal; exit 2', tty: true".into(), "", &["exit code 2", "  on a terminal"]),
        ("command: 'false', deploy: {restart_policy: {delay: 200ms}}".into(), "", &["crash loop", "printed nothing"]),
        ("command: echo started in the background".into(), "", &["exit code 0", "started in the background"]),
        ("command: 'false', deploy: {restart_policy: {delay: 200ms, max_attempts: 2}}".into(), "", &["exit code 1"]),
        ("command: sh -c 'echo no table; exit 3', deploy: {mode: replicated-job}".into(), "", &["code 3", "no table"]),
        ("command: /start.sh".into(), "", &["/start.sh", "no such file"]),
        ("command: /etc/passwd".into(), "", &["/etc/passwd", "permission denied"]),
        ("command: sh -c 'echo x >/file', read_only: true".into(), "", &["Read-only file system"]),
        (format!("{SLEEP}, user: nosuch"), "", &["nosuch"]),
        (
            "command: tail /dev/zero, deploy: {resources: {limits: {memory: 16M}}}".into(),
            "",
            &["out of memory", "16MiB"],
        ),
        (check("curl localhost"), "", &["unhealthy", "curl: not found"]),
        (check("wget -qO- 127.0.0.1:3000"), "", &["unhealthy", "Connection refused"]),
        (
            format!("{SLEEP}, healthcheck: {{test: 'echo not yet; false', interval: 1s, retries: 1000}}"),
            "",
            &["health check exited with 1: not yet"],
        ),
        (
            format!("{SLEEP}, healthcheck: {{test: sleep 9, interval: 200ms, timeout: 200ms, retries: 1}}"),
            "",
            &["unhealthy", "timeout"],
        ),
        (format!("{HTTPD}, ports: ['8101:3000']"), "", &["nothing listens on 3000; the task listens on 8000"]),
        (format!("{HTTPD}, ports: ['a.test:3000/https']"), "", &["nothing listens on 3000; the task listens on 8000"]),
        (
            format!("{HTTPD}, ports: ['b.test:80/https'], healthcheck: {{test: 'true', interval: 200ms}}"),
            "",
            &["nothing listens on 80; the task listens on 8000"],
        ),
        ("command: httpd -f -p 127.0.0.1:80, ports: ['8102:80']".into(), "", &["listens only on 127.0.0.1:80"]),
        (format!("{SLEEP}, ports: ['c.test:80/https']"), "", &["nothing listens on 80; the task listens on no port"]),
        (format!("{SLEEP}, volumes: ['/no/such/directory:/data']"), "", &["/no/such/directory"]),
        (deploy("placement: {constraints: [node.labels.disk == ssd]}"), "", &["no node has the label disk"]),
        (deploy("resources: {reservations: {memory: 900G}}"), "", &["needs 900 GiB of memory"]),
        (deploy("resources: {reservations: {cpus: '900'}}"), "", &["needs 900 CPUs"]),
        (deploy("replicas: 2, placement: {max_replicas_per_node: 1}"), "", &["1 of 2 tasks", "per node"]),
        (format!("{SLEEP}, secrets: [key]"), "secrets: {key: {external: true}}", &["secret not found: key"]),
        (
            format!("{SLEEP}, networks: [net]"),
            "networks: {net: {external: true}}",
            &["network \"net\"", "not be found"],
        ),
        (SLEEP.into(), "  other: {image: 'nosuch:1'}", &["no node can get the image nosuch:1"]),
        (
            awaits("service_healthy"),
            "  other: {image: busybox, command: sh -c 'echo set a password; exit 1', healthcheck: {test: 'false'}}",
            &["to be healthy", "set a password"],
        ),
        (
            awaits("service_completed_successfully"),
            "  other: {image: busybox, command: sh -c 'echo syntax error; exit 1', deploy: {restart_policy: {condition: none}}}",
            &["to complete, which failed", "syntax error"],
        ),
    ]
}

fn start(host: &Host) -> Result<()> {
    host.import_busybox()?;
    host.ok(&["swarm", "init", "--advertise-addr", HOST_ADDRESS]).map(drop)
}

/// Returns the flag for a timeout that is short, but outlasts the start of a container on a busy machine.
fn short_timeout() -> String {
    format!("--progress-timeout={}s", 6 * wait::timeout_factor())
}

fn expect_texts(error: &str, texts: &[&str]) -> Result<()> {
    for text in texts {
        ensure!(error.to_lowercase().contains(&text.to_lowercase()), "{text:?} is not in: {error}");
    }
    Ok(())
}

fn stack_mistakes(host: &mut Host) -> Result<()> {
    start(host)?;
    let client: &Cli = host;
    let directory = host.scratch();
    let numbered: Vec<_> = mistakes().into_iter().enumerate().collect();
    let mut failures = Vec::new();
    for batch in numbered.chunks(AT_ONCE) {
        std::thread::scope(|scope| {
            let deploy = |(number, mistake)| scope.spawn(move || deploy_mistake(client, directory, number, mistake));
            let threads: Vec<_> = batch.iter().map(|(number, mistake)| deploy((*number, mistake))).collect();
            failures.extend(threads.into_iter().filter_map(|thread| thread.join().unwrap().err()));
        });
    }
    ensure!(failures.is_empty(), "{}", failures.iter().map(|error| format!("{error:#}\n")).collect::<String>());
    Ok(())
}

fn deploy_mistake(client: &Cli, directory: &Path, number: usize, (settings, more, texts): &Mistake) -> Result<()> {
    let stack = format!("m{number}");
    let file = directory.join(format!("{stack}.yaml")).display().to_string();
    fs::write(&file, format!("services:\n  app: {{image: busybox, stop_grace_period: 100ms, {settings}}}\n{more}\n"))?;
    let error = client.refused(&["stack", "deploy", "--resolve-image=never", &short_timeout(), "-c", &file, &stack]);
    client.ok(&["stack", "rm", "--detach", &stack])?;
    error.and_then(|error| expect_texts(&error, texts)).with_context(|| settings.clone())
}

fn create(client: &Cli, name: &str, rest: &[&str]) -> Result<String> {
    let common = ["service", "create", "--no-resolve-image", "--stop-grace-period=100ms", "--update-monitor=1s"];
    client.ok(&[&common[..], &["--name", name], rest].concat())
}

fn update_mistakes(host: &mut Host) -> Result<()> {
    start(host)?;
    host.ok_with_input(&["secret", "create", "password", "-"], "swordfish\n")?;
    create(host, "app", &["--secret=password", "--restart-delay=1s", "busybox", "sleep", "1000"])?;
    let update = |flags: &[&str]| host.refused(&[&["service", "update", &short_timeout()], flags, &["app"]].concat());

    let check = "--health-cmd=echo wrong password $(cat /run/secrets/password); false";
    let unhealthy = update(&["--update-failure-action=rollback", "--health-interval=200ms", check])?;
    expect_texts(&unhealthy, &["rolled back", "as unhealthy", "wrong password ***"])?;
    wait::until("the rollback", || {
        ensure!(host.ok(&["service", "inspect", "-f", "{{.UpdateStatus.State}}", "app"])?.contains("completed"));
        Ok(())
    })?;
    let why = host.ok(&["service", "why", "app"])?;
    expect_texts(&why, &["the last update was rolled back", "wrong password ***"])?;
    ensure!(!host.log().contains("wrong password"), "the daemon logged the health check's output");

    let paused = update(&["--args=sh -c 'echo bad release; exit 4'"])?;
    expect_texts(&paused, &["update paused", "exit code 4", "bad release", "skep service rollback app"])?;
    wait::until("a crash loop", || {
        expect_texts(
            &host.ok(&["service", "ps", "--no-trunc", "app"])?,
            &["crash loop: failed", "exit code 4; next try in"],
        )
    })?;

    let continued = update(&["--update-failure-action=continue", "--args=sh -c 'echo worse release; exit 5'"])?;
    expect_texts(&continued, &["no progress for", "crash loop", "worse release", "--progress-timeout"])?;

    let site = ["-p", "site.test:80/https", "busybox", "httpd", "-f", "-p", "80"];
    create(host, "site", &site)?;
    let rerouted =
        host.refused(&["service", "update", &short_timeout(), "--label-add=skep.https=site.test:81", "site"])?;
    expect_texts(&rerouted, &["nothing listens on 81; the task listens on 80"])?;

    let warned = host.command(&["service", "update", "-d", "--label-add=skep.htps=a.test:80", "app"]).output()?;
    expect_texts(&String::from_utf8_lossy(&warned.stderr), &["skep.htps is unknown", "did you mean skep.https?"])
}

/// Each service needs longer than its timeout, for a reason that counts as progress.
fn slow_tasks(host: &mut Host) -> Result<()> {
    start(host)?;
    let client: &Cli = host;
    let timeout = short_timeout();
    let seconds = 14 * wait::timeout_factor();
    let sleep = format!("sleep {seconds}; touch /ready; sleep 1000");
    let start_period = format!("--health-start-period={}s", 2 * seconds);
    let health = ["--health-cmd=test -e /ready", "--health-interval=1s", "--health-start-interval=1s", &start_period];
    std::thread::scope(|scope| {
        let job = scope.spawn(|| {
            let args = ["service", "create", "--no-resolve-image", "--name=job", "--mode=replicated-job", &timeout];
            client.ok(&[&args[..], &["busybox", "sleep", &seconds.to_string()]].concat())
        });
        let forwarder = scope.spawn(|| {
            let args = ["service", "create", "--no-resolve-image", "--name=quiet", "-p", "8103:80", &timeout];
            let output = client.command(&[&args[..], &["--init", "busybox", "sleep", "1000"]].concat()).output()?;
            let warnings = String::from_utf8_lossy(&output.stderr);
            ensure!(output.status.success(), "{warnings}");
            expect_texts(&warnings, &["WARNING: service quiet runs, but nothing listens on 80"])
        });
        create(client, "warms", &[&health[..], &[&timeout, "busybox", "sh", "-c", &sleep]].concat())?;
        let late = format!("sleep {seconds}; exec httpd -f -p 80");
        create(client, "late", &["-p", "late.test:80/https", "busybox", "sh", "-c", &late])?;
        job.join().unwrap()?;
        forwarder.join().unwrap()
    })
}

fn wrong_port_is_rolled_back(host: &mut Host) -> Result<()> {
    start(host)?;
    let policy = ["--update-order=start-first", "--update-failure-action=rollback", "-p", "8080:80"];
    create(host, "site", &[&policy[..], &["busybox", "httpd", "-f", "-p", "80", "-h", "/etc"]].concat())?;
    let host: &Host = host;
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let requests = scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                let url = format!("http://{HOST_ADDRESS}:8080/passwd?[1-5]");
                host.outside_ok(&["curl", "-sS", "--fail", "--fail-early", "--rate", "10/s", "--max-time", "5", &url])?;
            }
            Ok(())
        });
        let error = host.refused(&["service", "update", "--args=httpd -f -p 8000 -h /etc", "site"]);
        is_done.store(true, Ordering::Relaxed);
        expect_texts(&error?, &["rolled back", "nothing listens on 80; the task listens on 8000"])?;
        requests.join().unwrap()
    })
}
