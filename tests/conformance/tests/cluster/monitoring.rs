//! Metrics, and the example stack with Debian's Prometheus.

use crate::everyday::common::{becomes, build, configure, create, fill_disk, form, own, run, shell};
use crate::everyday::https::{get, own_certificate};
use crate::swarm::{leader, on_all, settled};
use crate::{Scenario, say};
use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use skep_conformance::{Lab, Node, Options, wait};
use std::collections::BTreeSet;
use std::fs;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "monitoring_metrics",
        options: || Options::for_test(2),
        run: |lab| metrics(lab),
        every_client: false,
    },
    Scenario {
        name: "monitoring_by_prometheus",
        options: || Options::for_test(4).images(256),
        run: |lab| prometheus(lab),
        every_client: false,
    },
];

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// Forms a swarm in which every metric has a value.
fn busy_swarm(lab: &Lab, managers: usize) -> Result<()> {
    on_all(lab, |node| configure(node, r#"{"metrics-addr": ":9323"}"#))?;
    form(lab, managers)?;
    let manager = lab.node(1);
    let skep = own(lab.node(1));
    build(manager, "web", "hello")?;
    own_certificate(manager, "app.test")?;
    let backup = "--mount src=data,dst=/data --backup-to /var/lib";
    let web = format!("service create -d --name web -p 8080:80 -p app.test:80/https --https-secret app.test {backup}");
    let rest = ["--backup", "* * * * * *", "--backup-command", "true", "--constraint", "node.role==worker", "web"];
    skep.ok(&[web.split(' ').collect(), rest.to_vec()].concat())?;
    run(&skep, "service create --name broken --schedule @yearly busybox false")?;
    ensure!(skep.refused(&["service", "run", "broken"]).is_ok());
    settled(manager, "web", 1)?;
    becomes("hello", || get(lab, manager, "app.test", "/", &["-fk"]))?;
    becomes("hello", || lab.outside_ok(&["curl", "-fsS", &format!("http://{}:8080/", manager.address())])).map(drop)
}

pub(crate) fn scrape(node: &Node) -> Result<String> {
    node.curl("http://127.0.0.1:9323/metrics").map(|page| page + "\n")
}

fn value(page: &str, series: &str) -> Result<f64> {
    let found = page.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
    Ok(found.with_context(|| format!("no {series} in {page}"))?.parse()?)
}

fn metrics(lab: &Lab) -> Result<()> {
    busy_swarm(lab, 1)?;
    let manager = lab.node(1);
    let worker = lab.node(2);
    get(lab, manager, "app.test", "/missing[1-3]", &["-k"])?;
    let manual = fs::read_to_string(format!("{ROOT}/docs/reference/metrics.md"))?;
    let mut promised: BTreeSet<&str> =
        manual.lines().filter_map(|row| row.strip_prefix("| `")?.split('`').next()).collect();
    // Only a broken tunnel has this series; the `dead_node` scenarios check it.
    promised.remove("skep_tunnel_peer_problem");
    // The scenario `standby_through_the_leader` checks these.
    promised.retain(|name| !name.starts_with("skep_standby_") && !name.starts_with("skep_failover_"));
    wait::until("the manual's metrics, and no others", || {
        let pages = scrape(manager)? + &scrape(worker)?;
        let given: BTreeSet<&str> =
            pages.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()).collect();
        ensure!(given == promised, "{:?}", given.symmetric_difference(&promised).collect::<Vec<_>>());
        Ok(())
    })?;
    for (node, line) in [
        (manager, r#"skep_https_requests_total{service="web",status="4xx"} 3"#),
        (worker, r#"skep_https_requests_total{service="web",status="4xx"} 0"#),
        (manager, r#"skep_port_connections{port="8080",protocol="tcp",state="answered"} 1"#),
        (manager, r#"skep_service_tasks_desired{service="web",mode="service"} 1"#),
        (manager, r#"skep_job_last_run_failed{service="broken"} 1"#),
        (manager, r#"skep_node_ready{member="h2",role="worker",availability="active"} 1"#),
        (worker, r#"engine_daemon_container_states_containers{state="running"} 1"#),
    ] {
        becomes(&format!("{line}\n"), || scrape(node))?;
    }
    let days = value(&scrape(manager)?, r#"skep_certificate_days_left{kind="https",name="app.test"}"#)?;
    ensure!((29.9..30.0).contains(&days), "{days}");
    let page = scrape(worker)?;
    ensure!(page.contains(r#"service="web",task="web.1"}"#) && !page.contains("skep_port_connections"), "{page}");
    let targets: Value = serde_json::from_str(&manager.curl("http://127.0.0.1:9323/targets")?)?;
    let expected = json!({"targets": [format!("{}:9323", worker.address())], "labels": {"instance": "h2"}});
    ensure!(targets.as_array().is_some_and(|all| all.contains(&expected)), "{targets}");

    // An address that is not there yet keeps no daemon from starting.
    configure(worker, r#"{"metrics-addr": "192.0.2.7:9323"}"#)?;
    shell(worker, "ip address add 192.0.2.7/32 dev lo")?;
    becomes("skep_info", || worker.curl("http://192.0.2.7:9323/metrics")).map(drop)
}

fn prometheus(lab: &Lab) -> Result<()> {
    busy_swarm(lab, 3)?;
    let home = leader(lab, lab.node(1))?;
    let example = home.scratch().join("monitoring").display().to_string();
    let faster = "sed -i 's/interval: [0-9]*s/interval: 1s/g' prometheus.yml";
    shell(home, &format!("cp -r {ROOT}/examples/monitoring {example}; cd {example}; {faster}"))?;
    // The machine's own Prometheus replaces the image. Debian has no Grafana.
    let own_files = json!({"services": {
        "prometheus": {
            "image": "busybox", "entrypoint": ["/usr/bin/prometheus"], "ports": ["9090:9090"],
            "volumes": ["/usr:/usr:ro", "/usr/lib:/lib:ro", "/usr/lib64:/lib64:ro"],
            "deploy": {"placement": {"constraints": [format!("node.hostname == {}", home.name())]}},
        },
        "grafana": {"image": "busybox", "deploy": {"replicas": 0}},
    }});
    fs::write(format!("{example}/own.json"), own_files.to_string())?;
    home.ok_with_input(&["secret", "create", "grafana-password", "-"], "unused")?;
    run(&own(home), &format!("stack deploy -c {example}/compose.yaml -c {example}/own.json monitoring"))?;
    let query = |expression: &str| {
        let url = format!("http://{}:9090/api/v1/query", home.address());
        let response = lab.outside_ok(&[
            "curl",
            "-sS",
            "--max-time",
            "10",
            &url,
            "--data-urlencode",
            &format!("query={expression}"),
        ])?;
        let found = serde_json::from_str::<Value>(&response)?["data"]["result"].take();
        ensure!(found.as_array().is_some_and(|series| !series.is_empty()), "{expression}: {response}");
        Ok(found)
    };
    wait::until("all nodes' metrics", || query("sum(up) == 4"))?;
    let dashboard: Value = serde_json::from_str(&fs::read_to_string(format!("{example}/dashboard.json"))?)?;
    let panels = dashboard["panels"].as_array().context("no panels")?;
    for target in panels.iter().flat_map(|panel| panel["targets"].as_array().into_iter().flatten()) {
        let expression = target["expr"].as_str().context("no query")?.replace("$__rate_interval", "10s");
        wait::until("a panel's data", || query(&expression))?;
    }
    say(&format!("{} panels have data", panels.len()));
    shell(home, "curl -s 127.0.0.1:9323/metrics | promtool check metrics 2>&1 | { ! grep -v 'use base unit'; }")?;

    let alert = |name: &str| wait::until(name, || query(&format!("ALERTS{{alertname=\"{name}\"}}")));
    ensure!(query("ALERTS{severity=\"critical\",alertname!=\"ServiceBelowReplicas\"}").is_err());
    alert("JobFailed")?;
    create(&own(home), "nowhere", "--constraint node.labels.none==1 busybox")?;
    wait::until("an alert", || query("ALERTS{alertname=\"ServiceBelowReplicas\",service=\"nowhere\"}"))?;
    create(&own(home), "crashes", "--restart-delay 100ms busybox false")?;
    wait::until("a crash loop", || query("ALERTS{alertname=\"CrashLoop\",service=\"crashes\"}"))?;
    run(&own(home), "service rm crashes")?;
    create(&own(home), "deaf", "-p deaf.test:80/https busybox sleep 1000")?;
    wait::until("a closed port", || query("ALERTS{alertname=\"NotListening\",service=\"deaf\"}"))?;
    wait::until("failed requests", || {
        get(lab, home, "deaf.test", "/", &["-k"])?;
        query("ALERTS{alertname=\"ServerErrors\",service=\"deaf\"}")
    })?;
    run(&own(home), "service update -d --backup-to /missing web")?;
    alert("UpkeepFails")?;
    fill_disk(lab.node(4), 2)?;
    alert("DiskAlmostFull")?;
    run(home, "swarm update --cert-expiry 48h")?;
    run(&own(home), "swarm ca --rotate --detach")?;
    alert("CertificateExpires")?;
    let mut others = lab.nodes()[..3].iter().filter(|node| node.number() != home.number());
    others.next().context("no manager")?.power_off()?;
    ["MajorityAtRisk", "NodeDown", "NoMetrics"].into_iter().try_for_each(|name| alert(name).map(drop))?;
    others.next().context("no manager")?.power_off()?;
    alert("NoLeader").map(drop)
}
