//! Benchmarks the HTTPS proxy against nginx and Traefik. All three write an access log as JSON, through a buffer.

use super::greedy_clients;
use super::network::lab;
use super::table::{Measured, number, plain};
use crate::sh::say;
use crate::{images, setup, unpack};
use anyhow::{Context, Result, ensure};
use serde_json::json;
use skep_lab::{KillOnDrop, Lab, Node, wait};
use std::fs;
use std::path::Path;

const TOOLS: [(&str, &str); 2] = [("nginx-light", "/usr/sbin/nginx"), ("nghttp2-client", "/usr/bin/h2load")];
const ROUNDS: usize = 7;
/// The port and the process name pattern of skep, nginx and Traefik.
const PROXIES: [(u16, &str); 3] = [(443, "[s]kep proxy"), (8443, "^nginx:"), (9443, "bin/[t]raefik")];
/// An nginx configuration equivalent to the proxy: keep-alive connections to the task, the same headers and log fields.
const NGINX: &str = r#"daemon off; worker_processes auto; pid /run/nginx.pid; error_log stderr; events {}
http { keepalive_requests 1000000;
  log_format json escape=json '{"time":"$time_iso8601","client":"$remote_addr","method":"$request_method",'
    '"scheme":"$scheme","host":"$host","path":"$uri","protocol":"$server_protocol","status":$status,'
    '"bytes":$body_bytes_sent,"duration":$request_time,"task":"$upstream_addr","user_agent":"$http_user_agent"}';
  access_log /var/lib/nginx/access.log json buffer=256k flush=200ms;
  upstream task { server TASK:80; keepalive 256; keepalive_requests 1000000; }
  server { listen 8443 ssl http2; ssl_protocols TLSv1.3; ssl_certificate /run/app.pem; ssl_certificate_key /run/app.pem;
    location / { proxy_pass http://task; proxy_http_version 1.1; proxy_set_header Connection "";
      proxy_set_header Host $host; proxy_set_header X-Forwarded-Host $host; proxy_set_header X-Forwarded-Proto https;
      proxy_set_header X-Forwarded-For $remote_addr; proxy_set_header X-Real-IP $remote_addr; } } }"#;

pub(super) fn measure(skep: &Path) -> Result<String> {
    Ok(format!("{}\n{}", measure_rates(skep)?, greedy_clients::measure(skep)?))
}

fn measure_rates(skep: &Path) -> Result<String> {
    setup::install(&TOOLS)?;
    let traefik = unpack::traefik()?.context("Traefik comes from conda-forge: install micromamba")?;
    say("requests by HTTPS");
    let lab = lab(skep, 1)?;
    let node = lab.node(1);
    let task = start_app(&lab)?;
    let _others = [start_nginx(node, &task)?, start_traefik(node, &traefik, &task)?];
    let mut rows = Vec::new();
    for (title, options) in
        [("HTTP/1.1, 32 connections", "--h1 -c 32"), ("HTTP/2, 8 connections of 8 streams", "-c 8 -m 8")]
    {
        let ask = |port: u16| requests(&lab, &format!("{options} --connect-to {}:{port}", node.address()));
        wait::until("all proxies", || PROXIES.iter().try_for_each(|(port, _)| ask(*port).map(drop)))?;
        let mut rates = [const { Vec::new() }; 3];
        for _ in 0..ROUNDS {
            for (rates, (port, _)) in rates.iter_mut().zip(PROXIES) {
                rates.push(ask(port)?);
            }
            check_and_empty_logs(node)?;
        }
        let [ours, nginx, traefik] = rates.map(|rates| Measured::median(rates, "/s"));
        rows.push(row(title, [ours?, nginx?, traefik?]));
    }
    let [ours, nginx, traefik] = PROXIES.map(|(_, pattern)| memory(node, pattern));
    rows.push(row("PSS after that", [ours?, nginx?, traefik?]));
    Ok(plain(&["scenario", "skep", "nginx", "Traefik", "to nginx", "to Traefik"].map(str::to_owned), &rows))
}

fn row(title: &str, [ours, nginx, traefik]: [Measured; 3]) -> Vec<String> {
    let ratios = [&nginx, &traefik].map(|other| number(ours.value / other.value));
    [title.to_owned(), ours.show(), nginx.show(), traefik.show()].into_iter().chain(ratios).collect()
}

fn shell(node: &Node, script: &str) -> Result<String> {
    node.inside_ok(&["sh", "-ec", script])
}

/// Returns the address of the app's task.
pub(super) fn start_app(lab: &Lab) -> Result<String> {
    let node = lab.node(1);
    lab.form_swarm(1, &[])?;
    node.ok(&["build", "-q", "-t", "whoami", &images::whoami_context()?.to_string_lossy()])?;
    let kind = "-x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=app.test";
    let pem =
        shell(node, &format!("openssl req {kind} -addext subjectAltName=DNS:app.test -keyout - | tee /run/app.pem"))?;
    node.ok_with_input(&["secret", "create", "app", "-"], &pem)?;
    let route = ["-p", "app.test:80/https", "--https-secret", "app", "--https-access-log", "true"];
    node.ok(&[&["service", "create", "--name", "app"], &route[..], &["whoami"]].concat())?;
    let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
    node.ok(&["inspect", "--format", format, &node.ok(&["ps", "-q"])?])
}

fn start_nginx(node: &Node, task: &str) -> Result<KillOnDrop> {
    let config = node.scratch().join("nginx.conf");
    fs::write(&config, NGINX.replace("TASK", task))?;
    shell(node, "mkdir -p /var/lib/nginx")?;
    node.spawn_beside_daemon(&["nginx", "-c", &config.to_string_lossy()]).map(KillOnDrop)
}

fn start_traefik(node: &Node, program: &Path, task: &str) -> Result<KillOnDrop> {
    let routes = json!({
        "http": {
            "routers": {"app": {"rule": "Host(`app.test`)", "service": "app", "tls": {}}},
            "services": {"app": {"loadBalancer": {"servers": [{"url": format!("http://{task}:80")}]}}},
        },
        "tls": {"certificates": [{"certFile": "/run/app.pem", "keyFile": "/run/app.pem"}]},
    });
    let config = node.scratch().join("traefik.yml");
    fs::write(&config, routes.to_string())?;
    let words = [
        &*program.to_string_lossy(),
        "--global.checknewversion=false",
        "--log.level=error",
        "--entrypoints.https.address=:9443",
        &format!("--providers.file.filename={}", config.display()),
        "--accesslog.filepath=/var/lib/traefik.log",
        "--accesslog.format=json",
        "--accesslog.bufferingsize=1000",
    ];
    node.spawn_beside_daemon(&words).map(KillOnDrop)
}

/// Checks that all three have logged. nginx and Traefik do not limit their logs, which would fill the disk.
fn check_and_empty_logs(node: &Node) -> Result<()> {
    let others = "for log in /var/lib/nginx/access.log /var/lib/traefik.log; do test -s $log; : >$log; done";
    shell(node, &format!("grep -q /bench /var/lib/skep/access-logs/*.log; {others}")).map(drop)
}

fn memory(node: &Node, pattern: &str) -> Result<Measured> {
    let sum = "awk '/^Pss:/ {sum += $2} END {print sum / 1024}'";
    let script = format!("for pid in $(pgrep -f '{pattern}'); do cat /proc/$pid/smaps_rollup; done | {sum}");
    let mib: f64 = shell(node, &script)?.parse()?;
    anyhow::ensure!(mib > 0.0, "no process matches {pattern}: the binary of --skep must be named skep");
    Ok(Measured::once(mib, "MiB"))
}

/// Measures requests per second from the external host.
fn requests(lab: &Lab, options: &str) -> Result<f64> {
    let report = lab.outside_ok(&["sh", "-c", &format!("h2load --duration 3 {options} https://app.test/bench")])?;
    ensure!(
        report.contains(" 0 failed") && report.contains(" 0 4xx, 0 5xx") && !report.contains(": 0 2xx"),
        "{options}: {report}"
    );
    let rate = report.split_once(" req/s").and_then(|(before, _)| before.rsplit(' ').next());
    Ok(rate.with_context(|| report.clone())?.parse()?)
}
