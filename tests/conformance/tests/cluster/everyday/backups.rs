//! Tests that backups run and are consistent, and that a restore is all-or-nothing.

use super::common::{becomes, form, holds, own, refused, restart_with, run, shell, warnings};
use crate::swarm::{all_ready, leader, settled};
use anyhow::{Context, Result, ensure};
use skep_conformance::trials::Skipped;
use skep_conformance::{KillOnDrop, Lab, Node, client, wait};
use skep_lab::DistantService;
use std::io::{self, Read};
use std::process::{Command, Stdio};

pub(super) const VOLUMES: &str = "/var/lib/skep/volumes";
/// Appends to a file in each of two volumes, so that at any instant they differ by one line at most.
pub(super) const WRITER: &str = "while :; do echo >>/data/log; echo >>/wal/log; usleep 1000; done";
pub(super) const MINIO_KEYS: &str = "tester:minio-password";

/// Creates the service `db` on a node, and returns the warnings.
pub(super) fn database(manager: &Node, node: &Node, flags: &[&str]) -> Result<String> {
    let line = format!(
        "service create -d --name db --stop-grace-period 100ms --constraint node.hostname=={} \
         --mount src=data,dst=/data --mount src=wal,dst=/wal --backup @yearly",
        node.name()
    );
    let words: Vec<&str> = line.split_whitespace().collect();
    let warnings = warnings(manager, &[&words, flags, &["busybox", "sh", "-c", WRITER]].concat())?;
    settled(manager, "db", 1)?;
    wait::until("its files", || shell(node, &format!("ls {VOLUMES}/wal/_data/log")))?;
    wait::until("its volumes", || {
        let listed = run(&own(manager), "volume ls --swarm --format {{.Name}}")?;
        holds(listed.contains("data") && listed.contains("wal"))
    })?;
    Ok(warnings)
}

fn check_one_instant(node: &Node, data: &str, wal: &str) -> Result<()> {
    let lines = |file| anyhow::Ok(shell(node, &format!("tar -xOf {file} log | wc -l"))?.parse::<i64>()?);
    let counts = [lines(data)?, lines(wal)?];
    ensure!(counts[1] > 0 && [0, 1].contains(&(counts[0] - counts[1])), "{counts:?}");
    Ok(())
}

/// Starts a backup that stalls until its output is read.
fn stalled_backup(node: &Node) -> Result<KillOnDrop> {
    let mut command = own(node).command(&["volume", "backup", "--pause", "long", "data", "-"]);
    let mut backup = KillOnDrop(command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?);
    backup.0.stdout.as_mut().context("no output")?.read_exact(&mut [0])?;
    Ok(backup)
}

/// Reads a backup to its end, and returns whether it has succeeded.
fn finish(mut backup: KillOnDrop) -> Result<bool> {
    io::copy(backup.0.stdout.as_mut().context("no output")?, &mut io::sink())?;
    Ok(backup.0.wait()?.success())
}

/// Restarts the daemon with its volumes on the file system that the command `mount` mounts.
pub(super) fn put_volumes_on(node: &Node, mount: &str) -> Result<()> {
    node.stop_daemon()?;
    shell(node, &format!("{mount} {VOLUMES}"))?;
    node.start_daemon()
}

pub(super) fn from_snapshots(lab: &Lab) -> Result<()> {
    let node = lab.node(1);
    node.import_busybox()?;
    check_snapshot(node, 1)?;
    let disk = node.scratch().join("xfs").display().to_string();
    put_volumes_on(node, &format!("truncate -s 400M {disk} && mkfs.xfs -q {disk} && mount -o loop {disk}"))?;
    // This disk has no room for a copy of the volume, but reflinks need none.
    check_snapshot(node, 150)
}

/// Checks that a backup has the state of its first moment, and that nothing waits for its reader.
fn check_snapshot(node: &Node, filler_mib: u32) -> Result<()> {
    let data = format!("{VOLUMES}/data/_data");
    let writer = "while :; do echo >>/data/a; echo >>/data/z; done";
    node.ok(&["run", "-d", "--name", "user", "-v", "data:/data", "busybox", "sh", "-c", writer])?;
    shell(node, &format!("head -c 24000000 /dev/urandom >{data}/large && fallocate -l {filler_mib}M {data}/filler"))?;
    let lines = || anyhow::Ok(shell(node, &format!("wc -l <{data}/z"))?.parse::<u64>()?);
    wait::until("its files", || holds(lines()? > 0))?;

    let mut command = own(node).command(&["volume", "backup", "data", "-"]);
    let mut backup = KillOnDrop(command.stdout(Stdio::piped()).spawn()?);
    let mut output = backup.0.stdout.take().context("no output")?;
    let mut archive = vec![0];
    output.read_exact(&mut archive)?;
    let before = lines()?;
    wait::until("the container to write", || holds(lines()? > before))?;
    run(node, "run --rm -v data:/data busybox touch /data/zz-late")?;
    run(node, "rm --force user")?;
    run(node, "volume rm data")?;

    output.read_to_end(&mut archive)?;
    ensure!(backup.0.wait()?.success());
    let file = node.scratch().join("data.tar.zst");
    std::fs::write(&file, archive)?;
    let file = file.display();
    ensure!(!shell(node, &format!("tar -tf {file}"))?.contains("zz-late"));
    let saved = |name| anyhow::Ok(shell(node, &format!("tar -xOf {file} {name} | wc -l"))?.parse::<u64>()?);
    let (first, last) = (saved("a")?, saved("z")?);
    ensure!(last > 0 && last <= before && (last..=last + 1).contains(&first), "{first}, {last}, {before}");
    wait::until("the snapshot's removal", || holds(shell(node, &format!("ls -A {VOLUMES}/.incoming"))?.is_empty()))
}

pub(super) fn beside_containers(lab: &Lab) -> Result<()> {
    let node = lab.node(1);
    // Without room for a snapshot, containers stay paused for as long as a backup takes, if the user agrees.
    put_volumes_on(node, "mount -t tmpfs -o size=40m tmpfs")?;
    node.import_busybox()?;
    run(node, "run -d --name user -v data:/data busybox sleep 1000")?;
    run(node, "create --name late -v data:/data busybox touch /data/zz-late")?;
    shell(node, &format!("head -c 24000000 /dev/urandom >{VOLUMES}/data/_data/large"))?;
    let status = |name: &str| run(node, &format!("inspect --format {{{{.State.Status}}}} {name}"));

    refused(&own(node), "volume backup data -", "container user would stay paused")?;
    let first = stalled_backup(node)?;
    let second = stalled_backup(node)?;
    let mut start = KillOnDrop(node.command(&["start", "late"]).stdout(Stdio::null()).spawn()?);
    ensure!(finish(first)?);
    ensure!(status("user")? == "paused" && status("late")? == "created");
    ensure!(finish(second)? && start.0.wait()?.success());
    becomes("running", || status("user"))?;

    let backup = stalled_backup(node)?;
    run(node, "unpause user")?;
    ensure!(!finish(backup)?, "a backup succeeded although its container ran");

    // The start waits until the backup has ended its pauses.
    let backup = stalled_backup(node)?;
    run(node, "pause user")?;
    ensure!(finish(backup)? && finish(stalled_backup(node)?)?);
    run(node, "start -a late")?;
    ensure!(status("user")? == "paused");
    run(node, "unpause user")?;

    // The daemon hangs, and then dies, while a backup has the container paused.
    node.ok(&["exec", "--detach", "user", "sh", "-c", "while :; do touch /data/alive; usleep 50000; done"])?;
    let await_sign_of_life = || {
        shell(node, &format!("rm -f {VOLUMES}/data/_data/alive"))?;
        wait::until("the container to run without a daemon", || shell(node, &format!("ls {VOLUMES}/data/_data/alive")))
    };
    let backup = stalled_backup(node)?;
    node.suspend_daemon_and_netd()?;
    await_sign_of_life()?;
    node.resume_daemon_and_netd()?;
    ensure!(!finish(backup)?, "a backup succeeded although its container ran");
    becomes("running", || status("user"))?;

    let _backup = stalled_backup(node)?;
    node.kill_daemon()?;
    await_sign_of_life()?;
    node.start_daemon()?;
    ensure!(status("user")? == "running");
    let file = node.scratch().join("data.tar.zst").display().to_string();
    refused(&own(node), &format!("volume backup --command false data {file}"), "exit code 1")?;
    run(node, "kill user")?;
    run(&own(node), &format!("volume backup --command false data {file}")).map(drop)
}

pub(super) fn restores(lab: &Lab) -> Result<()> {
    let node = lab.node(1);
    let skep = own(node);
    let scratch = node.scratch().display().to_string();
    run(node, "volume create data")?;
    let created = run(node, "volume inspect --format {{.CreatedAt}} data")?;
    shell(node, &format!("cd {VOLUMES}/data/_data; echo 1 >old; chown 999:999 .; chmod 700 ."))?;
    shell(node, &format!("cd {scratch}; echo 2 >a; echo 3 >b; tar cf new.tar a b; head -c 1024 new.tar >cut.tar"))?;

    refused(&skep, &format!("volume restore data {scratch}/new.tar"), "is not empty")?;
    refused(&skep, &format!("volume restore --force data {scratch}/cut.tar"), "truncated")?;
    ensure!(shell(node, &format!("cd {VOLUMES}; echo */_data/*"))? == "data/_data/old");

    let socket = node.socket().replace("unix://", "");
    let url = "http://localhost/skep/volumes/data/backup?force=1";
    let upload = ["-si", "--noproxy", "*", "--unix-socket", &socket, "-T", &format!("{scratch}/new.tar"), url];
    let response = client::success(&Command::new("curl").args(upload).output()?)?;
    node.kill_daemon()?;
    node.start_daemon()?;
    let kept = run(node, "volume ls -q --filter name=data-replaced-")?;
    let header = format!("skep-replaced-volume: {kept}").to_lowercase();
    ensure!(response.contains(" 204 ") && response.to_lowercase().contains(&header), "{response}");
    let found = shell(node, &format!("cd {VOLUMES}; cat data/_data/* {kept}/_data/old; stat -c '%u %a' data/_data"))?;
    ensure!(found == "2\n3\n1\n999 700", "{found}");
    ensure!(run(node, "volume inspect --format {{.CreatedAt}} data")? == created);
    Ok(())
}

pub(super) fn in_a_directory(lab: &Lab) -> Result<()> {
    form(lab, 3)?;
    let first_leader = leader(lab, lab.node(1))?;
    let home = lab.node(first_leader.number() % 3 + 1);
    let skep = own(home);
    let warned = database(home, home, &["--backup-to", "/var/lib/backups", "--backup-keep", "2"])?;
    let missing = format!("node {}: /var/lib/backups: No such file", home.name());
    ensure!(warned.contains(&missing), "{warned}");
    becomes(&missing, || run(&skep, "service why db"))?;
    ensure!(
        skep.refused(&["service", "update", "-d", "--backup", "0 0 31 2 *", "db"])?.contains("no time that will come")
    );

    // The next leader retries what has failed.
    refused(&skep, "service backup db", &missing)?;
    first_leader.kill_daemon()?;
    let others = "db.1.data@20000101T000000Z.tar.zst db.1.data@mine.tar.zst";
    shell(home, &format!("mkdir /var/lib/new; cd /var/lib/new; touch {others}; mv /var/lib/new /var/lib/backups"))?;
    becomes("nothing is waited for", || run(&skep, "service why db"))?;
    shell(home, "ls /var/lib/backups/db.1.wal@*.zst")?;

    shell(home, &format!("head -c 8000000 /dev/urandom >{VOLUMES}/data/_data/slow"))?;
    let written = run(&skep, "service backup db")?.replace(&format!("{}:", home.name()), "");
    let (data, wal) = written.split_once('\n').context("not two files")?;
    ensure!(data.replace("data@", "wal@") == wal, "{written}");
    check_one_instant(home, data, wal)?;

    skep.ok(&["service", "update", "-d", "--backup-command", "echo once >>/data/dump", "db"])?;
    run(&skep, "service backup db")?;
    ensure!(shell(home, "tar -xOf $(ls /var/lib/backups/db.1.data@2* | tail -1) dump")? == "once");
    // Two of three runs are left. A backup that is older than the volume is another volume's.
    let files = shell(home, "ls -A /var/lib/backups")?;
    ensure!(files.lines().count() == 6 && files.contains("@2000") && files.contains("@mine"), "{files}");
    Ok(())
}

pub(super) fn beside_version_0_3(lab: &Lab) -> Result<()> {
    let manager = lab.node(1);
    let upgraded = lab.node(2);
    let old = lab.node(3);
    let skep = own(manager);
    for node in lab.nodes() {
        shell(node, "mkdir /var/lib/saved")?;
    }
    restart_with(manager, "SKEP_TEST_RELEASED_0_3")?;
    restart_with(old, "SKEP_TEST_RELEASED_0_3")?;
    form(lab, 1)?;
    database(manager, upgraded, &["--backup-to", "/var/lib/saved"])?;
    skep.ok(&["service", "update", "-d", "--backup", "* * * * * *", "db"])?;
    wait::until("a backup for the old leader", || shell(upgraded, "ls /var/lib/saved/db.1.wal@*.zst"))?;
    run(&skep, "service update -d --force --backup @yearly --constraint-rm node.hostname==h2 db")?;

    restart_with(manager, "SKEP_TEST_SKEP")?;
    all_ready(lab, 1)?;
    settled(manager, "db", 1)?;
    shell(upgraded, &format!("cd {VOLUMES}/data/_data; truncate -s 1G sparse; echo end >>sparse"))?;
    wait::until("a move", || run(&skep, "volume move data h3"))?;
    let sparse = shell(old, &format!("cd {VOLUMES}/data/_data; tail -c 4 sparse; du -m sparse"))?;
    ensure!(sparse == "end\n1\tsparse", "{sparse}");
    shell(old, &format!("rm {VOLUMES}/data/_data/sparse"))?;
    settled(manager, "db", 1)?;
    let warned = warnings(manager, &["service", "backup", "db"])?;
    ensure!(warned.contains("node h3 backs up volumes one after the other"), "{warned}");
    shell(old, "ls /var/lib/saved/db.1.data@*.zst /var/lib/saved/db.1.wal@*.zst").map(drop)
}

/// Sends a signed request to MinIO. `rest` is a path, and further arguments of curl.
pub(super) fn minio(store: &Node, service: &str, rest: &str) -> Result<String> {
    let signed = format!("--aws-sigv4 aws:amz:eu-test-1:{service} -u {MINIO_KEYS}");
    let unsigned_body = if service == "s3" { "-H x-amz-content-sha256:UNSIGNED-PAYLOAD" } else { "" };
    shell(
        store,
        &format!("curl -sS --fail-with-body --noproxy '*' {signed} {unsigned_body} http://localhost:9000{rest}"),
    )
}

fn elements<'a>(xml: &'a str, name: &str) -> Vec<&'a str> {
    xml.split(&format!("<{name}>")).skip(1).filter_map(|rest| rest.split('<').next()).collect()
}

/// Creates the secrets `wrong`, `right`, and `writer` with temporary keys that may only write.
fn create_secrets(manager: &Node, store: &Node) -> Result<()> {
    let policy = r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Action":["s3:PutObject"],"Resource":["arn:aws:s3:::*"]}]}"#;
    let role = minio(
        store,
        "sts",
        &format!("/ -d Action=AssumeRole -d Version=2011-06-15 --data-urlencode 'Policy={policy}'"),
    )?;
    let [id, key, token] =
        ["AccessKeyId", "SecretAccessKey", "SessionToken"].map(|name| elements(&role, name).concat());
    let (user, password) = MINIO_KEYS.split_once(':').context("no password")?;
    for (name, id, key, token) in
        [("wrong", user, "guessed", ""), ("right", user, password, ""), ("writer", &id, &key, &token)]
    {
        let keys = format!("AWS_ACCESS_KEY_ID={id}\nAWS_SECRET_ACCESS_KEY={key}\nAWS_SESSION_TOKEN={token}\n");
        manager.ok_with_input(&["secret", "create", name, "-"], &keys)?;
    }
    Ok(())
}

/// Starts MinIO on port 9000 of `store`, until the result is dropped.
pub(super) fn start_minio(store: &Node) -> Result<DistantService> {
    let program = std::env::var("SKEP_TEST_MINIO").map_err(|_| Skipped("needs MinIO: install micromamba"))?;
    let (user, password) = MINIO_KEYS.split_once(':').context("no password")?;
    let server = format!(
        "MINIO_ROOT_USER={user} MINIO_ROOT_PASSWORD={password} MINIO_REGION=eu-test-1 MINIO_DOMAIN=store.test \
         MINIO_UPDATE=off MINIO_BROWSER=off HOME=/var/lib/minio-home \
         exec {program} server --address :9001 /var/lib/minio >/var/lib/minio.log 2>&1"
    );
    DistantService::start(store, &server, 9000, Some(20))
}

pub(super) fn in_a_bucket(lab: &Lab) -> Result<()> {
    let manager = lab.node(1);
    let store = lab.node(2);
    let skep = own(manager);
    let (_, password) = MINIO_KEYS.split_once(':').context("no password")?;
    let _minio = start_minio(store)?;
    form(lab, 1)?;
    // Object Lock also enables versioning.
    wait::until("a bucket", || minio(store, "s3", "/backups -X PUT -H x-amz-bucket-object-lock-enabled:true"))?;
    create_secrets(manager, store)?;

    let to = format!("http://{}:9000/backups/my dir", store.address());
    let warned = database(manager, store, &["--backup-to", &to, "--backup-keep", "1", "--backup-secret", "wrong"])?;
    ensure!(warned.contains("SignatureDoesNotMatch: The request signature"), "{warned}");
    refused(&skep, "service backup db", "bucket backups: 403 Forbidden SignatureDoesNotMatch")?;
    // A backup of this volume under the key that version 0.3 made of the directory's name.
    let time = shell(store, "date -u +%Y%m%dT%H%M%SZ")?;
    minio(store, "s3", &format!("/backups/my%2520dir/db.1.data%40{time}.tar.zst -X PUT -d old"))?;

    let warned = warnings(manager, &["service", "update", "-d", "--backup-secret", "writer", "db"])?;
    ensure!(warned.is_empty(), "{warned}");
    let warned = warnings(manager, &["service", "backup", "db"])?;
    ensure!(warned.contains("old ones are not removed"), "{warned}");

    // Three parts, by the bucket's own host name.
    shell(store, &format!("head -c 20000000 /dev/urandom >{VOLUMES}/data/_data/large"))?;
    shell(manager, &format!("echo {} backups.store.test >>/etc/hosts", store.address()))?;
    run(&skep, "service update -d --backup-secret right --backup-to http://backups.store.test:9000/my%20dir db")?;
    let written = run(&skep, "service backup db")?;
    let names: Vec<&str> = written.lines().filter_map(|url| url.rsplit('/').next()).collect();
    let versions = minio(store, "s3", "/backups?versions=")?;
    let expected: Vec<String> = names.iter().map(|name| format!("my dir/{name}")).collect();
    ensure!(names.len() == 2 && elements(&versions, "Key") == expected, "{written}: {versions}");
    for (name, file) in names.iter().zip(["data", "wal"]) {
        minio(store, "s3", &format!("/backups/my%20dir/{} -o /var/lib/{file}.zst", name.replace('@', "%40")))?;
    }
    check_one_instant(store, "/var/lib/data.zst", "/var/lib/wal.zst")?;
    shell(store, &format!("tar -xOf /var/lib/data.zst large | cmp - {VOLUMES}/data/_data/large"))?;
    becomes("nothing is waited for", || run(&skep, "service why db"))?;
    minio(store, "s3", &format!("/backups/my%20dir/{} -X DELETE", names[0].replace('@', "%40")))?;
    refused(&skep, "service backup db", "the bucket has lost all backups of db.1.data")?;
    run(&skep, "service backup --accept-destination db")?;
    ensure!(["X-Amz-", "guessed", password].iter().all(|secret| !lab.logs().contains(secret)));
    Ok(())
}
