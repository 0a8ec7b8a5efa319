//! Benchmarks backups and restores beside restic, and counts pulls, with 30 ms to the bucket and the registry.

use super::network::lab;
use super::peak_memory;
use super::table::{number, plain};
use crate::sh::say;
use crate::{images, unpack};
use anyhow::{Context, Result, ensure};
use serde_json::json;
use skep_lab::{DistantService, Node, wait};
use std::path::Path;
use std::time::{Duration, Instant};

/// The name, title and script of each volume.
const CONTENTS: [(&str, &str, &str); 2] = [
    (
        "small",
        "100,000 files of 2 kB",
        "for n in $(seq 500); do mkdir $n; head -c 400000 /dev/urandom | split -b 2000 - $n/; done",
    ),
    ("large", "8 files of 250 MB", "head -c 2000000000 /dev/urandom | split -b 250000000"),
];
const PASSWORD: &str = "benchmark-password";
const BUCKET: &str = "http://127.0.0.1:9000/backups";
const VOLUMES: &str = "/var/lib/skep/volumes";
const FAILING_TIME: Duration = Duration::from_secs(3600);

struct Cost {
    seconds: f64,
    requests: usize,
}

pub(super) fn measure_backups(skep: &Path) -> Result<String> {
    let minio = unpack::minio()?.context("MinIO needs micromamba")?;
    let server = format!(
        "mkdir -p /var/lib/minio/backups; export MINIO_ROOT_USER=bench MINIO_ROOT_PASSWORD={PASSWORD} MINIO_UPDATE=off \
         MINIO_BROWSER=off HOME=/var/lib/minio-home; exec {} server --address :9001 /var/lib/minio >/dev/null 2>&1",
        minio.display()
    );
    let mut rows = Vec::new();
    for content in CONTENTS {
        let lab = lab(skep, 1)?;
        let node = lab.node(1);
        let bucket = DistantService::start(node, &server, 9000, None)?;
        lab.form_swarm(1, &[])?;
        wait::until("MinIO", || shell(node, "curl -fsS --noproxy '*' 127.0.0.1:9000/minio/health/cluster"))?;
        rows.extend(measure_volume(skep, node, &bucket, content)?);
    }
    let head = ["scenario", "skep", "restic", "ratio", "requests: skep, restic", "daemon's peak RSS"];
    Ok(plain(&head.map(str::to_owned), &rows))
}

fn measure_volume(
    skep: &Path,
    node: &Node,
    bucket: &DistantService,
    (name, title, fill): (&str, &str, &str),
) -> Result<Vec<Vec<String>>> {
    let keys = format!("AWS_ACCESS_KEY_ID=bench AWS_SECRET_ACCESS_KEY={PASSWORD}");
    node.ok_with_input(&["secret", "create", "keys", "-"], &keys.replace(' ', "\n"))?;
    node.ok_with_input(&["secret", "create", "password", "-"], PASSWORD)?;
    node.ok(&["import", &images::busybox_tar()?.to_string_lossy(), "busybox"])?;
    let plan = format!("--backup @yearly --backup-to {BUCKET} --backup-secret keys --backup-password-secret password");
    run(node, &format!("service create --name db --mount src={name},dst=/data {plan} busybox sleep 100000"))?;
    let data = format!("{VOLUMES}/{name}/_data");
    shell(node, &format!("cd {data}; {fill}"))?;

    let restic = format!("{keys} NO_PROXY='*' RESTIC_PASSWORD={PASSWORD} restic -q -r s3:{BUCKET}/restic");
    // A restore is usually made on another server, which has no cache yet.
    let scenarios = [
        (
            "first backup",
            "service backup db".to_owned(),
            format!("{restic} init; {restic} --cache-dir /var/lib/first backup {data}"),
        ),
        (
            "restore",
            format!("volume restore --backup latest --source-volume {name} copy db"),
            format!(
                "{restic} --cache-dir /var/lib/second restore latest --target /var/lib/copy; sync -f /var/lib/copy"
            ),
        ),
    ];
    let mut rows = Vec::new();
    for (scenario, ours, theirs) in scenarios {
        let theirs = cost(node, bucket, &theirs)?;
        peak_memory::reset(node)?;
        let ours = cost(node, bucket, &format!("{} {ours}", skep.display()))?;
        let row = vec![
            format!("{scenario} of {title}"),
            format!("{} s", number(ours.seconds)),
            format!("{} s", number(theirs.seconds)),
            number(ours.seconds / theirs.seconds),
            format!("{}, {}", ours.requests, theirs.requests),
            format!("{} MiB", number(peak_memory::read(node)?.value)),
        ];
        say(&row.join(" | "));
        rows.push(row);
    }
    shell(node, &format!("diff -r {data} {VOLUMES}/copy/_data"))?;
    Ok(rows)
}

fn cost(node: &Node, bucket: &DistantService, script: &str) -> Result<Cost> {
    shell(node, "sync")?;
    bucket.take_requests()?;
    let began = Instant::now();
    shell(node, script)?;
    Ok(Cost { seconds: began.elapsed().as_secs_f64(), requests: bucket.take_requests()?.len() })
}

pub(super) fn count_pulls(skep: &Path) -> Result<String> {
    let lab = lab(skep, 1)?;
    let node = lab.node(1);
    lab.form_swarm(1, &[])?;
    let storage = json!({"filesystem": {"rootdirectory": "/var/lib/registry"}});
    let config = json!({"version": "0.1", "storage": storage, "http": {"addr": "127.0.0.1:5001"}});
    let server =
        format!("echo '{config}' >/run/registry.yml; exec docker-registry serve /run/registry.yml >/dev/null 2>&1");
    let registry = DistantService::start(node, &server, 5000, None)?;
    let row = |title: &str| {
        let requests = registry.take_requests()?;
        let counted = requests.iter().filter(|request| request.starts_with("GET /v2/app/manifests/")).count();
        anyhow::Ok(vec![title.to_owned(), counted.to_string(), requests.len().to_string()])
    };
    let image = "127.0.0.1:5000/app";
    node.ok(&["import", &images::busybox_tar()?.to_string_lossy(), image])?;
    wait::until("the registry", || node.ok(&["push", image]))?;
    node.ok(&["rmi", image])?;
    node.ok(&["pull", image])?;
    registry.take_requests()?;
    node.ok(&["pull", image])?;
    let current = row("pull of a current image")?;

    say("a service whose layer is missing, for an hour");
    node.ok(&["rmi", image])?;
    node.stop_daemon()?;
    node.start_daemon()?;
    shell(node, "find /var/lib/registry -name data -size +100k -delete")?;
    run(node, &format!("service create -d --name app --replicas 3 {image} sleep 100000"))?;
    std::thread::sleep(FAILING_TIME);
    ensure!(run(node, "ps -q")?.is_empty(), "the service has started");
    let rows = [current, row("3 replicas that cannot get a layer, for an hour")?];
    Ok(plain(&["scenario", "counted pulls", "all requests"].map(str::to_owned), &rows))
}

fn run(node: &Node, line: &str) -> Result<String> {
    node.ok(&line.split(' ').collect::<Vec<_>>())
}

/// Unlike the lab's commands, it has no timeout.
fn shell(node: &Node, script: &str) -> Result<()> {
    let output = node.spawn_inside(&["sh", "-ec", script])?.wait_with_output()?;
    ensure!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
