//! Tests backups in restic repositories, and the rebuild of a swarm from them.

use super::backups::{MINIO_KEYS, VOLUMES, WRITER, database, minio, start_minio};
use super::common::{becomes, build_with, form, holds, own, refused, run, shell, warnings};
use crate::swarm::settled;
use anyhow::{Context, Result, ensure};
use skep_conformance::{Lab, Node, wait};
use std::io::{BufRead, BufReader};
use std::process::Stdio;

const PASSWORD: &str = "password-of-the-service";
const SWARM_PASSWORD: &str = "password-of-the-swarm";
const REPOSITORY: &str = "/var/lib/backups/db";
/// Adds files with unusual attributes to the current directory.
const ADD_FILES: &str = r#"
    mkdir -p kept/empty; cd kept; head -c 600000 /dev/urandom >large; ln large hard; ln -s large soft
    truncate -s 2M sparse; mkfifo pipe; echo >"$(printf 'x%.0s' $(seq 120))"; chown -h 999:70000 .. large soft
    chmod 4750 large; chmod 700 ..; touch -d '1960-01-01 00:00:00.25' empty
    python3 -c 'import os; os.setxattr("large", "user.no=te", b"a\n\0b")'"#;
/// Prints what a restore must preserve of those files.
const DESCRIBE_FILES: &str = r#"stat -c '%u %a' .; cd kept; find . -printf '%p %y %m %U:%G %n %T@ %l\n' | sort
    md5sum large sparse; du -k sparse; python3 -c 'import os; print(os.getxattr("large", "user.no=te"))'"#;

fn in_volume(node: &Node, volume: &str, script: &str) -> Result<String> {
    shell(node, &format!("cd {VOLUMES}/{volume}/_data; {script}"))
}

pub(super) fn create_secret(manager: &Node, name: &str, content: &str) -> Result<()> {
    manager.ok_with_input(&["secret", "create", name, "-"], &format!("{content}\n")).map(drop)
}

/// Runs stock restic on `repository`: checks it, and restores the latest backup, whose volumes must be of one instant.
fn verify_with_restic(node: &Node, environment: &str, repository: &str) -> Result<()> {
    let restic = format!("{environment} RESTIC_PASSWORD={PASSWORD} restic --no-cache -q -r '{repository}'");
    shell(node, &format!("{restic} check --read-data; {restic} restore latest --target /var/lib/by-restic"))?;
    let lines = |volume| anyhow::Ok(shell(node, &format!("wc -l </var/lib/by-restic/{volume}/log"))?.parse::<i64>()?);
    let counts = [lines("data")?, lines("wal")?];
    ensure!(counts[1] > 0 && [0, 1].contains(&(counts[0] - counts[1])), "{counts:?}");
    Ok(())
}

/// The service never runs on volumes from different times, and a restore that changes nothing leaves it running.
fn restores_all_volumes(manager: &Node, home: &Node) -> Result<()> {
    let skep = own(manager);
    let mark = |text: &str| shell(home, &format!("cd {VOLUMES}; echo {text} | tee data/_data/mark wal/_data/mark"));
    let marks = || shell(home, &format!("cd {VOLUMES}; echo $(cat data/_data/mark wal/_data/mark)"));
    run(&skep, "service start -d db")?;
    settled(manager, "db", 1)?;
    mark("old")?;
    let describe_large = "md5sum large; stat -c '%a %u %y' large";
    in_volume(home, "wal", "head -c 4500000 /dev/urandom >large; chown 999 large; chmod 6750 large")?;
    let large = in_volume(home, "wal", describe_large)?;
    run(&skep, "service backup db")?;
    mark("new")?;

    // The unreadable backup may be the latest one.
    let damaged = format!("{REPOSITORY}/snapshots/{}", "0".repeat(64));
    shell(home, &format!("head -c 200 /dev/urandom >{damaged}"))?;
    refused(&skep, "service restore db latest", "not all backups can be read")?;
    shell(home, &format!("rm {damaged}"))?;
    refused(&skep, "service restore db 2020-01-01", "give a later time")?;

    let task = run(home, "ps --quiet")?;
    run(home, "run -d --name reader --volume wal:/wal busybox sleep 1000")?;
    refused(&skep, "service restore db latest", "volume wal is in use by container reader")?;
    run(home, "rm -f reader")?;
    // Only the download shows this damage, since the pack keeps its size.
    let pack = shell(home, &format!("find {REPOSITORY}/data -size +4M"))?;
    shell(home, &format!("cp {pack} /var/lib/pack; printf damage | dd of={pack} bs=1 seek=3000000 conv=notrunc"))?;
    refused(&skep, "service restore db latest", "volume wal was not downloaded")?;
    refused(&skep, "service wait db", "volume wal was not downloaded")?;
    let left = shell(home, &format!("mv /var/lib/pack {pack}; ls {VOLUMES}/.incoming/.downloads"))?;
    ensure!(left.is_empty() && marks()? == "new new", "{left}");
    ensure!(run(home, "ps --quiet")? == task, "the service was stopped in vain");

    // A mount point cannot be replaced, which shows only during the restore.
    let block = |volume: &str| shell(home, &format!("cd {VOLUMES}/{volume}; mount --bind _data _data"));
    let unblock = |volume: &str| shell(home, &format!("umount {VOLUMES}/{volume}/_data"));
    block("wal")?;
    refused(&skep, "service restore db latest", "db stays stopped")?;
    let drops_the_label = "service update --label-rm skep.unfinished-restore db";
    for start in ["service start db", "service scale db=1", "service rollback db", drops_the_label] {
        refused(&skep, start, "a restore has not finished")?;
    }
    ensure!(run(&skep, "service why db")?.contains("repeat it with 'skep service restore db "));
    refused(&skep, "service wait db", "a restore has not finished")?;
    refused(&skep, "service backup db", "a restore has not finished")?;
    skep.ok(&["service", "update", "-d", "--backup", "* * * * * *", "db"])?;
    becomes("backup: db.1: a restore has not finished", || run(&skep, "service why db"))?;
    run(&skep, "service update -d --backup @yearly db")?;
    unblock("wal")?;
    run(&skep, "service restore db latest")?;
    ensure!(marks()? == "old old" && run(&skep, "service why db")?.contains("it is stopped"));
    ensure!(in_volume(home, "wal", describe_large)? == large);
    // The scheduled backup that has failed is retried until one succeeds, and could otherwise save the new marks.
    run(&skep, "service backup db")?;

    run(&skep, "service start -d db")?;
    mark("new")?;
    run(&skep, "service restore db latest")?;
    run(&skep, "service rollback db")?;
    ensure!(marks()? == "old old", "after the rollback: {}", marks()?);
    settled(manager, "db", 1)?;

    mark("new")?;
    let mut client = skep.command(&["service", "restore", "db", "latest"]).stderr(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(client.stderr.take().context("no output")?).lines().map_while(Result::ok);
    ensure!(lines.any(|line| line.starts_with("Restoring volume")));
    client.kill()?;
    manager.kill_daemon()?;
    client.wait()?;
    manager.start_daemon()?;
    wait::until("the manager", || run(&skep, "swarm update"))?;
    run(&skep, "service wait db")?;
    ensure!(marks()? == "old old", "after the manager's restart: {}", marks()?);
    settled(manager, "db", 1).map(drop)
}

/// A restore after `service stop` needs the volumes to be free. As process 1, `sleep` ignores the stop signal.
fn stop_waits_for_the_exit(manager: &Node, home: &Node) -> Result<()> {
    let skep = own(manager);
    let flags = "--no-resolve-image --stop-grace-period 10s --update-monitor 1s --constraint node.role==worker";
    let stops = [("stopped", "service stop stopped"), ("scaled", "service scale scaled=0")];
    std::thread::scope(|scope| {
        let check = |(name, stop): (&str, &str)| {
            run(&skep, &format!("service create -d --name {name} {flags} busybox sleep 1000"))?;
            settled(manager, name, 1)?;
            run(&skep, stop)?;
            ensure!(run(home, &format!("ps --quiet --filter name=^{name}"))?.is_empty(), "a task runs after {stop}");
            Ok(())
        };
        let threads = stops.map(|stop| scope.spawn(move || check(stop)));
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

/// What happens on the node during a download costs neither the service nor its volumes.
pub(super) fn events_during_a_download(lab: &Lab) -> Result<()> {
    let manager = lab.node(1);
    let home = lab.node(2);
    let skep = own(manager);
    form(lab, 1)?;
    create_secret(manager, "key", PASSWORD)?;
    shell(home, "mkdir /var/lib/backups")?;
    database(manager, home, &["--backup-to", "/var/lib/backups", "--backup-password-secret", "key"])?;
    in_volume(home, "data", "echo old >mark")?;
    run(&skep, "service backup db")?;
    in_volume(home, "data", "echo new >mark")?;
    let task = run(home, "ps --quiet")?;
    // Returns the output after the line `start`.
    let restore_with = |start: &str, event: &dyn Fn() -> Result<()>| {
        let mut client = skep.command(&["service", "restore", "db", "latest"]).stderr(Stdio::piped()).spawn()?;
        let mut lines = BufReader::new(client.stderr.take().context("no output")?).lines().map_while(Result::ok);
        ensure!(lines.any(|line| line.starts_with(start)));
        event()?;
        let rest = lines.collect::<Vec<_>>().join("\n");
        client.wait()?;
        anyhow::Ok(rest)
    };

    let output = restore_with("Downloading volume data", &|| {
        manager.freeze()?;
        run(home, "run -d --name reader --network none --volume wal:/wal busybox sleep 1000")?;
        manager.thaw()
    })?;
    run(home, "rm -f reader")?;
    ensure!(output.contains("in use by container reader") && run(home, "ps --quiet")? == task, "{output}");

    let output = restore_with("Downloading volume data", &|| {
        home.freeze()?;
        run(&skep, "service update -d --constraint-add node.role==worker db")?;
        home.thaw()
    })?;
    ensure!(output.contains("have changed during the download") && run(home, "ps --quiet")? == task, "{output}");

    let output = restore_with("Downloading volume wal", &|| {
        home.kill_daemon()?;
        home.start_daemon()?;
        wait::until("the switch", || {
            run(&own(home), "volume prune --all --force")?;
            holds(in_volume(home, "data", "cat mark")? == "old")
        })
    })?;
    let (before_stop, _) = output.split_once("Stopping db").with_context(|| output.clone())?;
    ensure!(before_stop.contains("Downloading volume data") && output.contains("Restored backup"), "{output}");

    run(&skep, "service update -d --env-add SCHEMA=2 db")?;
    run(&skep, "service restore db latest")?;
    run(&skep, "service rollback db")?;
    ensure!(!manager.get("/services/db")?["Spec"].to_string().contains("SCHEMA"), "the previous version is lost");
    settled(manager, "db", 1).map(drop)
}

/// Starts the service `db` on the manager, with backups to a directory that each node has.
fn start_movable_service(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    create_secret(manager, "key", PASSWORD)?;
    for node in lab.nodes() {
        shell(node, "mkdir /var/lib/backups")?;
    }
    run(manager, "run --rm --volume data:/data busybox touch /data/row")?;
    let plan = "--backup @yearly --backup-to /var/lib/backups --backup-password-secret key";
    let flags = "--no-resolve-image --stop-grace-period 100ms --mount src=data,dst=/data";
    run(&own(manager), &format!("service create -d --name db {flags} {plan} busybox sleep 1000"))?;
    settled(manager, "db", 1).map(drop)
}

pub(super) fn latest_on_an_earlier_node(lab: &Lab) -> Result<()> {
    start_movable_service(lab)?;
    let manager = lab.node(1);
    let skep = own(manager);
    for next_node in ["h2", "h1"] {
        settled(manager, "db", 1)?;
        run(&skep, "service backup db")?;
        run(&skep, &format!("volume move data {next_node}"))?;
    }
    refused(&skep, "service restore db latest", "node h2 has a later backup")?;
    let restore_copy = "volume restore --backup latest --source-volume data";
    refused(&skep, &format!("{restore_copy} copy db"), "node h2 has a later backup")?;
    run(&skep, &format!("{restore_copy} --node h2 copy db"))?;
    refused(&skep, "service restore --node h1 db latest", "node h2 has a later backup")?;

    // The backup on h2 now lies between two on h1.
    let time_on_h2 = run(&skep, "service backups --node h2 --format {{.Time}} db")?;
    settled(manager, "db", 1)?;
    run(&skep, "service backup db")?;
    refused(&skep, &format!("service restore db {time_on_h2}"), "node h2 has a later backup")?;
    refused(&skep, "service restore --node h2 db latest", "node h1 has a later backup")?;
    run(&skep, &format!("service restore --node h2 db {time_on_h2}")).map(drop)
}

pub(super) fn forgotten_and_lost_backups(lab: &Lab) -> Result<()> {
    start_movable_service(lab)?;
    let manager = lab.node(1);
    let skep = own(manager);
    for command in ["service backup db", "volume move data h2", "service backup db", "volume move data h1"] {
        run(&skep, command)?;
        settled(manager, "db", 1)?;
    }
    shell(manager, "mkdir /var/lib/other")?;
    for destination in ["/var/lib/other", "/var/lib/backups"] {
        run(&skep, &format!("service update -d --backup-to {destination} db"))?;
    }
    refused(&skep, "service restore db latest", "node h2 has a later backup")?;

    shell(manager, &format!("cp -a {REPOSITORY} /var/lib/older"))?;
    run(&skep, "service backup db")?;
    shell(manager, &format!("rm -r {REPOSITORY} && mv /var/lib/older {REPOSITORY}"))?;
    refused(&skep, "service restore db latest", "the repository lacks the last backup")?;
    refused(&skep, "volume restore --backup latest --source-volume data copy db", "lacks the last backup")?;

    for command in ["update -d --backup-to /var/lib/other", "backup", "update -d --backup-to /var/lib/backups"] {
        run(&skep, &format!("service {command} db"))?;
    }
    refused(&skep, "service restore db latest", "or written to another destination")
}

pub(super) fn from_before_a_volume_and_of_a_global_service(lab: &Lab) -> Result<()> {
    start_movable_service(lab)?;
    let manager = lab.node(1);
    let skep = own(manager);
    run(&skep, "service backup db")?;
    run(&skep, "service update --mount-add src=wal,dst=/wal --mount-add src=fonts,dst=/fonts,ro db")?;
    let said = warnings(manager, &["service", "restore", "db", "latest"])?;
    ensure!(said.contains("lacks volume wal") && said.matches("lacks volume").count() == 1, "{said}");
    run(&skep, "service update --mount-rm /data db")?;
    refused(&skep, "service restore db latest", "no longer mounts volume data")?;

    skep.ok(&["service", "update", "--backup-command", "sleep 3; date +%s >/wal/time", "db"])?;
    run(&skep, "service backup db")?;
    let times = run(&skep, "service backups --format {{.Time}} db")?;
    let listed_at = shell(manager, &format!("date -d {} +%s", times.lines().max().context("no backup")?))?;
    // The leader's time reaches the node with a delay.
    ensure!(listed_at.parse::<i64>()? + 1 >= in_volume(manager, "wal", "cat time")?.parse()?, "{times}");

    let plan = "--backup @yearly --backup-to /var/lib/backups --backup-password-secret key";
    let flags = "--no-resolve-image --mode global --mount src=spool,dst=/spool";
    run(&skep, &format!("service create --name agent {flags} {plan} busybox sleep 1000"))?;
    in_volume(manager, "spool", "touch row")?;
    run(&skep, "service backup agent")?;
    let restore = "volume restore --backup latest --source-volume spool --replica";
    refused(&skep, &format!("{restore} agent.1 copy agent"), "choose from [agent.h1]")?;
    run(&skep, &format!("{restore} agent.h1 copy agent"))?;
    in_volume(manager, "copy", "test -e row").map(drop)
}

/// The second replica's backups stay on the node to which the first one moves.
pub(super) fn of_another_replica(lab: &Lab) -> Result<()> {
    start_movable_service(lab)?;
    let manager = lab.node(1);
    let skep = own(manager);
    run(&skep, "node update --availability pause h3")?;
    run(&skep, "service update -d --replicas-max-per-node 1 --replicas 2 db")?;
    settled(manager, "db", 2)?;
    wait::until("both backups", || holds(run(&skep, "service backup db")?.contains("db.2")))?;
    run(&skep, "node update --availability active h3")?;
    for command in ["volume move --from h2 data h3", "volume move --from h1 data h2"] {
        run(&skep, command)?;
        settled(manager, "db", 2)?;
    }
    run(&skep, "service stop db")?;
    let restore = "volume restore --force --node h2 --backup latest";
    refused(&skep, &format!("{restore} data db"), "on node h2 belongs to db.1")?;
    run(&skep, &format!("{restore} --replica db.2 data db")).map(drop)
}

pub(super) fn on_a_removed_node(lab: &Lab) -> Result<()> {
    start_movable_service(lab)?;
    let manager = lab.node(1);
    let skep = own(manager);
    for command in ["service backup db", "volume move data h2", "service backup db", "volume move data h1"] {
        run(&skep, command)?;
        settled(manager, "db", 1)?;
    }
    shell(lab.node(2), "mv /var/lib/backups /var/lib/unmounted")?;
    refused(&skep, "service restore db latest", "may be on node h2, which is down, removed or unreadable")?;
    run(&skep, "node rm --force h2")?;
    becomes("on removed node h2", || run(&skep, "volume ls --swarm"))?;
    becomes("its last backup is on node h2", || run(&skep, "alert ls"))?;
    for backup in ["latest", "2100-01-01"] {
        refused(&skep, &format!("service restore db {backup}"), "may be on node h2, which is down, removed")?;
    }
    run(&skep, "service backup db")?;
    refused(&skep, "node rm h1", "ago, on the same node")?;
    let listed = run(&skep, "volume ls --swarm")?;
    ensure!(listed.contains("ago") && !listed.contains("removed node"), "{listed}");
    Ok(())
}

pub(super) fn in_a_directory(lab: &Lab) -> Result<()> {
    let manager = lab.node(1);
    let home = lab.node(2);
    let skep = own(manager);
    form(lab, 1)?;
    create_secret(manager, "key", PASSWORD)?;
    create_secret(manager, "other", "another password")?;
    shell(home, "mkdir /var/lib/backups")?;
    let flags = "--backup-to /var/lib/backups --backup-password-secret key --backup-keep 2 --backup-check off";
    database(manager, home, &flags.split(' ').collect::<Vec<_>>())?;
    refused(&skep, "secret rm key", "in use")?;
    refused(&skep, "service update -d --backup-keep-daily many db", "is not a number")?;
    refused(&skep, "service backups db", "the first backup creates it")?;
    in_volume(home, "data", ADD_FILES)?;
    let described = in_volume(home, "data", DESCRIBE_FILES)?;

    let mut written = Vec::new();
    for number in 1..=3 {
        in_volume(home, "data", &format!("echo {number} >version"))?;
        written.push(run(&skep, "service backup db")?);
    }
    let listed = run(&skep, "service backups --format {{.ID}},{{.Time}} db")?;
    let backups: Vec<(&str, &str)> = listed.lines().filter_map(|line| line.split_once(',')).collect();
    let [(_, second_time), (third_id, _)] = backups[..] else { anyhow::bail!("not two backups: {listed}") };
    ensure!(written[1] == format!("h2:{REPOSITORY} db.1 {second_time}"), "{written:?}");
    verify_with_restic(home, "", REPOSITORY)?;

    run(&skep, &format!("volume restore --node h2 --backup {second_time} --source-volume data copy db"))?;
    ensure!(in_volume(home, "copy", "cat version")? == "2");
    let restored = in_volume(home, "copy", DESCRIBE_FILES)?;
    ensure!(restored == described, "{restored}\n{described}");
    refused(&skep, "volume restore --backup latest --source-volume data copy db", "is not empty")?;
    refused(&skep, "volume restore --force --backup latest data db", "is in use")?;
    refused(&skep, "service backups --backup-password-secret other db", "the password is wrong")?;

    // The backups of a replacement do not push out those of the earlier content.
    run(&skep, "service stop db")?;
    wait::until("a restore", || run(&skep, "volume restore --force --backup latest --source-volume wal data db"))?;
    run(&skep, "service update -d --backup-keep 1 db")?;
    run(&skep, "service backup db")?;
    run(&skep, "service backup db")?;
    let after = run(&skep, "service backups --format {{.ID}},{{.Time}} db")?;
    ensure!(after.starts_with(&listed) && after.lines().count() == 3, "{after}");

    shell(home, &format!("cp -a {REPOSITORY} /var/lib/intact"))?;
    shell(home, &format!("printf damage | dd of=$(find {REPOSITORY}/data -size +500k) bs=1 seek=300000 conv=notrunc"))?;
    skep.ok(&["service", "update", "-d", "--backup-check", "*/3 * * * * *", "db"])?;
    becomes(&format!("backup check: node h2: repository {REPOSITORY}: it is damaged"), || {
        run(&skep, "service why db")
    })?;
    run(&skep, "service update -d --backup-check @yearly db")?;
    refused(&skep, &format!("volume restore --force --backup {third_id} --source-volume data copy db"), REPOSITORY)?;
    ensure!(in_volume(home, "copy", "cat version")? == "2");
    refused(&skep, "service backup db", "the check still fails")?;
    shell(home, &format!("mv {REPOSITORY} /var/lib/damaged"))?;
    run(&skep, "service backup --accept-destination db")?;
    wait::until("a check that passes", || holds(!run(&skep, "service why db")?.contains("backup check")))?;

    restores_all_volumes(manager, home)?;
    stop_waits_for_the_exit(manager, home)?;

    ensure!(!lab.logs().contains(PASSWORD));
    for node in lab.nodes() {
        ensure!(
            shell(node, &format!("grep -rls -D skip {PASSWORD} /var/lib/skep /var/lib/backups || true"))?.is_empty()
        );
    }

    // A new swarm needs only the repository and the password.
    run(home, "swarm leave --force")?;
    run(home, &format!("swarm init --advertise-addr {}", home.address()))?;
    create_secret(home, "saved", PASSWORD)?;
    let restore = format!("volume restore --backup {third_id} --source-volume data new /var/lib/intact");
    refused(&own(home), &restore, "give --backup-password-secret")?;
    run(&own(home), &format!("{restore} --backup-password-secret saved"))?;
    ensure!(in_volume(home, "new", "cat version")? == "3");
    Ok(())
}

/// Loses a manager and a worker, and follows the manual on two new servers.
pub(super) fn rebuild_from_a_bucket(lab: &Lab) -> Result<()> {
    let [manager, worker, new_manager, new_worker] = [1, 2, 3, 4].map(|number| lab.node(number));
    let store = new_worker;
    let _minio = start_minio(store)?;
    let skep = own(manager);
    run(manager, &format!("swarm init --advertise-addr {}", manager.address()))?;
    join(manager, worker)?;
    worker.import_busybox()?;
    build_with(worker, "app", "RUN echo built >/built")?;
    wait::until("a bucket", || minio(store, "s3", "/backups -X PUT"))?;
    let (user, password) = MINIO_KEYS.split_once(':').context("no password")?;
    let keys = format!("AWS_ACCESS_KEY_ID={user}\nAWS_SECRET_ACCESS_KEY={password}");
    for (name, content) in [("keys", &*keys), ("key", PASSWORD), ("swarm-key", SWARM_PASSWORD)] {
        create_secret(manager, name, content)?;
    }

    let to = format!("http://{}:9000/backups/skep", store.address());
    let plan =
        format!("--backup @yearly --backup-to {to} --backup-secret keys --backup-keep 1 --backup-password-secret");
    let create = format!(
        "service create -d --name db --stop-grace-period 100ms --constraint node.role==worker \
         --mount src=data,dst=/data --mount src=wal,dst=/wal {plan} key app sh -c"
    );
    warnings(manager, &create.split_whitespace().chain([WRITER]).collect::<Vec<_>>())?;
    settled(manager, "db", 1)?;
    wait::until("its files", || in_volume(worker, "wal", "ls log"))?;
    becomes("wal", || run(&skep, "volume ls --swarm"))?;
    // This is more than one request to the bucket reads.
    let sum = in_volume(worker, "data", "head -c 6000000 /dev/urandom >large; md5sum large")?;
    run(&skep, "service backup db")?;
    ensure!(warnings(manager, &["service", "backup", "db"])?.is_empty());
    ensure!(run(&skep, "service backups --check --quiet db")?.lines().count() == 1);
    let environment = format!("{} AWS_DEFAULT_REGION=eu-test-1 NO_PROXY='*'", keys.replace('\n', " "));
    verify_with_restic(store, &environment, &format!("s3:{to}/db"))?;

    refused(&skep, "service restore --node h1 db latest", "exclude node h1")?;
    refused(&skep, "swarm backup", "has no backup plan")?;
    refused(&skep, &format!("swarm update {plan} key"), "cannot share the backup password")?;
    run(&skep, &format!("swarm update {} swarm-key", plan.replace("/backups/", "/absent/")))?;
    becomes("backup of the swarm: bucket absent", || run(&skep, "service why db"))?;
    run(&skep, &format!("swarm update --backup-to {to}"))?;
    refused(&skep, "secret rm swarm-key", "in use")?;
    refused(&skep, "service update -d --backup-password-secret swarm-key db", "cannot share")?;
    refused(&skep, "service update -d --secret-add swarm-key db", "swarm-key")?;
    becomes("nothing is waited for", || run(&skep, "service why db"))?;
    create_secret(manager, "late", "in the second backup only")?;
    ensure!(warnings(manager, &["swarm", "backup"])?.is_empty());
    let list = format!("service backups -q --backup-secret keys --backup-password-secret swarm-key {to}/_swarm");
    ensure!(run(&skep, &list)?.lines().count() == 1);
    ensure!([PASSWORD, SWARM_PASSWORD, password].iter().all(|secret| !lab.logs().contains(secret)));
    manager.power_off()?;
    worker.power_off()?;

    let skep = own(new_manager);
    let scratch = new_manager.scratch();
    for (name, content) in [("keys", &*keys), ("wrong", PASSWORD), ("right", SWARM_PASSWORD)] {
        std::fs::write(scratch.join(name), content)?;
    }
    let restore = |file: &str| {
        format!(
            "swarm restore --backup latest --advertise-addr {} --bucket-keys-file {} --passphrase-file {} {to}/_swarm",
            new_manager.address(),
            scratch.join("keys").display(),
            scratch.join(file).display()
        )
    };
    refused(&skep, &restore("wrong"), "the password is wrong")?;
    run(&skep, &restore("right"))?;
    run(&skep, "secret inspect late")?;
    ensure!(!run(&skep, "images")?.contains("<none>"), "a restored image has no name");
    run(&skep, "node rm --force h2")?;
    join(new_manager, new_worker)?;
    becomes("skep service restore --node NODE db latest", || run(&skep, "service why db"))?;
    refused(&skep, "service restore db latest", "choose a node")?;
    run(&skep, "service restore --node h4 db latest")?;
    settled(new_manager, "db", 1)?;
    let task = run(new_worker, "ps -q")?;
    ensure!(
        new_worker.ok(&["exec", &task, "sh", "-c", "cd /data; cat /built; md5sum large"])? == format!("built\n{sum}")
    );

    // It could be a copy for a test, beside the original.
    for backup in ["service backup db", "swarm backup"] {
        refused(&skep, backup, "skep swarm backup --resume")?;
    }
    becomes("all backups are paused", || run(&skep, "alert ls"))?;
    ensure!(run(&skep, &list)?.lines().count() == 1);
    run(&skep, "swarm backup --resume")?;
    run(&skep, "service backup db")?;
    ensure!(run(&skep, "service backups --quiet db")?.lines().count() == 2);
    run(&skep, "swarm backup")?;
    ensure!(run(&skep, &list)?.lines().count() == 2);
    run(&skep, "service restore db latest")?;
    Ok(())
}

fn join(manager: &Node, worker: &Node) -> Result<()> {
    let token = run(manager, "swarm join-token --quiet worker")?;
    wait::until("a join", || run(worker, &format!("swarm join --token {token} {}:2377", manager.address())))?;
    let ready = format!("{} Ready", worker.name());
    becomes(&ready, || manager.ok(&["node", "ls", "--format", "{{.Hostname}} {{.Status}}"])).map(drop)
}
