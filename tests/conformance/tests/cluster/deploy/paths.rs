//! The files and data directories that a compose file mounts.

use super::Project;
use crate::Scenario;
use crate::everyday::common::{form, own, shell};
use anyhow::{Result, ensure};
use skep_conformance::client::environment;
use skep_conformance::{Lab, Options, wait};
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "deploy_paths_bring_files_and_keep_writes",
        options: || Options::for_test(1),
        run: |lab| files_and_writes(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_paths_are_copied_once_and_shared",
        options: || Options::for_test(2),
        run: |lab| copied_and_shared(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_paths_are_carried_over_in_a_switch",
        options: || Options::for_test(1),
        run: |lab| switch_of_the_reading(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_paths_of_a_node_wait_for_their_disk",
        options: || Options::for_test(1),
        run: |lab| missing_disk(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_paths_find_their_volume_after_a_rollback_of_the_reading",
        options: || Options::for_test(1),
        run: |lab| rollback_of_the_reading(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_paths_ask_before_a_renamed_volume_starts_empty",
        options: || Options::for_test(1),
        run: |lab| renamed_volume(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_paths_never_start_empty_by_surprise",
        options: || Options::for_test(1),
        run: |lab| changed_mounts(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_paths_go_back_after_a_failed_migration",
        options: || Options::for_test(1),
        run: |lab| failed_migration(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_paths_have_the_newest_files_and_their_owners",
        options: || Options::for_test(1),
        run: |lab| newest_files(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_paths_outlast_profiles_scaling_and_drains",
        options: || Options::for_test(2),
        run: |lab| later_operations(lab),
        every_client: false,
    },
    Scenario {
        name: "deploy_paths_keep_the_rows_of_postgresql",
        options: || Options::for_test(3),
        run: |lab| postgresql_in_a_directory(lab),
        every_client: false,
    },
];

const COMMON: &str = "image: busybox, restart: always, stop_grace_period: 100ms";
const QUICK: &str = "update_config: {monitor: 1s}";

/// Runs a script in a task of the stack, as soon as that works.
fn run(project: &Project<'_>, task: &str, script: &str) -> Result<String> {
    let task = format!("shop_{task}");
    let printed = wait::until(script, || own(project.manager).ok(&["exec", &task, "sh", "-ec", script]))?;
    Ok(printed.split_whitespace().collect::<Vec<_>>().join(" "))
}

fn expect(project: &Project<'_>, task: &str, script: &str, expected: &str) -> Result<()> {
    let printed = run(project, task, script)?;
    ensure!(printed == expected, "{script} in {task}: {printed:?} instead of {expected:?}");
    Ok(())
}

fn files_and_writes(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let compose = format!(
        "services:\n  app: {{{COMMON}, user: '1000', command: sleep 1000, deploy: {{{QUICK}}}, volumes: ['./site:/site:ro', \
         './conf.d:/conf.d', './app.conf:/app.conf', './acme.json:/acme.json', /tmp, '/var/lib/made:/made']}}\n"
    );
    let project = Project::new(lab.node(1), &[("compose.yaml", &compose), ("acme.json", "")])?;
    let path = |name: &str| project.directory.join(name);
    fs::create_dir_all(path("site/empty"))?;
    fs::create_dir(path("conf.d"))?;
    let edit = |text: &str| {
        ["site/page", "conf.d/a", "conf.d/b", "app.conf"].iter().try_for_each(|name| project.write(name, text))
    };
    edit("one\n")?;
    project.write("site/run", "#!/bin/sh\necho ran\n")?;
    fs::set_permissions(path("site/run"), fs::Permissions::from_mode(0o700))?;
    symlink("page", path("site/link"))?;
    std::io::copy(
        &mut std::io::Read::take(fs::File::open("/dev/urandom")?, 1_200_000),
        &mut fs::File::create(path("site/large"))?,
    )?;
    project
        .succeeds("deploy", &["Path ./site: files of the release, read-only", "Path ./conf.d: files", "anonymous"])?;
    expect(&project, "app.1", "/site/run; wc -c </site/large; ls -A /site/empty; ls -A /conf.d", "ran 1200000 a b")?;
    let write = "for file in /conf.d/b /conf.d/own /acme.json /tmp/own; do echo w >$file; done";
    own(lab.node(1)).ok(&["exec", "-u", "0", "shop_app.1", "sh", "-ec", write])?;
    project.succeeds("deploy", &["No service changes"])?;

    let read = "cat /site/link /conf.d/a /app.conf /conf.d/b /conf.d/own /acme.json /tmp/own";
    edit("two\n")?;
    project.succeeds("deploy", &["does not get this release's version of /conf.d/b,"])?;
    expect(&project, "app.1", read, "two two two w w w w")?;
    project.succeeds("stack run shop app cat /conf.d/a", &["two"])?;
    project.succeeds("stack rollback shop", &[])?;
    expect(&project, "app.1", read, "one one one w w w w")?;

    own(lab.node(1)).ok(&["exec", "-u", "0", "shop_app.1", "sh", "-ec", "echo commit >/acme.json-wal"])?;
    project.fails("deploy", &["in /acme.json-wal", "--yes"])?;
    fs::File::create(path("site/large"))?.set_len(1 << 30)?;
    project.write("compose.yaml", &compose.replace("user:", "uts: host, user:"))?;
    project.fails("deploy", &["compose.yaml:2:", "20 MB", "build:", "uts"]).map(drop)
}

fn copied_and_shared(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let compose = format!(
        "services:\n  web: {{{COMMON}, command: sleep 1000, volumes: ['./data:/data'], deploy: {{{QUICK}, replicas: 2}}}}\n  \
         worker: {{{COMMON}, command: sleep 2000, volumes: ['./data/jobs:/jobs'], deploy: {{{QUICK}}}}}\n"
    );
    let project = Project::new(lab.node(1), &[("compose.yaml", &compose)])?;
    let data = project.directory.join("data");
    fs::create_dir(&data)?;
    symlink("data", project.directory.join("link"))?;
    project.write("linked.yaml", &compose.replace("./data/jobs", "./link/jobs"))?;
    project.fails("deploy -f linked.yaml", &["./link/jobs and ./data overlap"])?;
    project.write("data/row", "first\n")?;
    chown(data.join("row"), Some(999), None)?;
    project.fails("deploy", &["there is data in ./data", "--copy-data"])?;
    let printed = project.succeeds("deploy --copy-data", &["Path ./data: data"])?;
    ensure!(!printed.contains("corrupts"), "{printed}");
    run(&project, "worker.1", "echo job >/jobs/new")?;
    project.write("data/row", "second\n")?;
    project.succeeds("deploy --copy-data", &["is not copied", "No service changes"])?;
    let expected = format!("first job {}", fs::metadata(data.join("row"))?.uid());
    drain(&project, &["web", "worker"])?;
    for task in ["web.1", "web.2"] {
        expect(&project, task, "cat /data/row /data/jobs/new; stat -c %u /data/row", &expected)?;
    }
    let on = |role: &str| {
        format!(
            "{{image: busybox, volumes: ['./data:/data'], deploy: {{placement: {{constraints: [node.role=={role}]}}}}}}"
        )
    };
    project.write("compose.yaml", &format!("services: {{web: {}, worker: {}}}", on("manager"), on("worker")))?;
    project.fails("deploy", &["give both the same constraints"]).map(drop)
}

/// Drains the node of the `services`, and waits until they run elsewhere.
fn drain(project: &Project<'_>, services: &[&str]) -> Result<()> {
    let list = |service: &str| {
        let format = "{{.Node}},{{.CurrentState}}";
        project.succeeds(&format!("service ps --filter desired-state=running --format {format} shop_{service}"), &[])
    };
    let before = list(services[0])?;
    let home = before.split(',').next().unwrap_or_default();
    project.succeeds(&format!("node update --availability drain {home}"), &[])?;
    for service in services {
        wait::until("the tasks to move", || {
            let tasks = list(service)?;
            let has_moved = |task: &str| !task.starts_with(home) && task.contains("Running");
            ensure!(!tasks.is_empty() && tasks.lines().all(has_moved), "{tasks}");
            Ok(())
        })?;
    }
    Ok(())
}

fn switch_of_the_reading(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let compose = |command: &str| {
        format!(
            "services:\n  db: {{{COMMON}, command: sleep 1000, volumes: ['./data:/data', /cache], deploy: {{{QUICK}}}}}\n  \
             web: {{{COMMON}, command: '{command}', volumes: ['./data:/data'], deploy: {{{QUICK}}}}}\n"
        )
    };
    let project = Project::new(lab.node(1), &[("compose.yaml", &compose("sleep 2000"))])?;
    shell(lab.node(1), &format!("mkdir -p {}/data", project.directory.display()))?;
    let append = |row: u32| run(&project, "db.1", &format!("echo {row} | tee -a /data/rows /cache/rows"));
    project.succeeds("deploy --read-as stack", &[])?;
    append(1)?;
    project.write("compose.yaml", &compose("sleep 2000").replace("./data:/data", "./other:/other"))?;
    project.fails("deploy --read-as compose", &["is not carried over"])?;
    project.write("compose.yaml", &compose("false"))?;
    project.fails("deploy --read-as compose", &["The data is carried over", "The stack runs release 1"])?;
    append(2)?;
    project.write("compose.yaml", &compose("sleep 3000"))?;
    project.succeeds("deploy --read-as compose", &[])?;
    append(3)?;
    project.fails("stack deploy -d --resolve-image never -c compose.yaml shop", &["would run without it"])?;
    project.succeeds("stack rollback shop 1", &["shop_db keeps the volumes"])?;
    append(4)?;
    project.succeeds("deploy --read-as stack", &["shop_db keeps the volumes"])?;
    expect(&project, "web.1", "cat /data/rows", "1 2 3 4")?;
    expect(&project, "db.1", "cat /cache/rows", "1 2 3 4")
}

fn missing_disk(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let node = lab.node(1);
    let mount = "mount --bind /var/lib/disk /var/lib/mnt";
    shell(
        node,
        &format!("mkdir /var/lib/disk /var/lib/mnt && ln -s mnt/db /var/lib/db && {mount} && mkdir /var/lib/mnt/db"),
    )?;
    let services = [("whole", "mnt"), ("part", "mnt/part"), ("linked", "db")];
    let mut compose = "services:\n".to_owned();
    for (name, source) in services {
        let volumes = format!("volumes: ['/var/lib/{source}:/data']");
        compose += &format!("  {name}: {{{COMMON}, command: sleep 1000, {volumes}, deploy: {{{QUICK}}}}}\n");
    }
    let project = Project::new(node, &[("compose.yaml", &compose)])?;
    let restart = |name: &str| {
        project.succeeds(&format!("service update -d --force --update-failure-action continue shop_{name}"), &[])
    };
    project.succeeds("deploy", &[])?;
    for (name, _) in services {
        run(&project, &format!("{name}.1"), "echo 1 >/data/rows")?;
    }
    shell(node, "umount -l /var/lib/mnt")?;
    project.write("compose.yaml", &compose.replace("sleep 1000", "sleep 2000"))?;
    for command in ["deploy", "service update --force shop_part"] {
        project.fails(command, &["could not start again on node h1", "nothing is mounted at /var/lib/mnt"])?;
    }
    project.write("compose.yaml", &compose.replace("part: ", "renamed: "))?;
    project.fails("deploy --prune", &["shop_part could not start again on node h1"])?;
    for (name, _) in services {
        expect(&project, &format!("{name}.1"), "cat /data/rows", "1")?;
    }
    for (name, _) in services {
        restart(name)?;
        let tasks = format!("service ps --no-trunc shop_{name}");
        wait::until("the refusal", || project.succeeds(&tasks, &["nothing is mounted at /var/lib/mnt"]))?;
    }
    shell(node, &format!("test -z \"$(ls /var/lib/mnt)\" && {mount}"))?;
    for (name, _) in services {
        // The previous container may still be stopping, and has the rows too.
        let states = format!("service ps --format {{{{.DesiredState}}}}/{{{{.CurrentState}}}} shop_{name}");
        wait::until("the successor", || project.succeeds(&states, &["Running/Running"]))?;
        expect(&project, &format!("{name}.1"), "cat /data/rows", "1")?;
    }
    project.write("compose.yaml", &(compose.replace("/var/lib/db:", "rows:") + "volumes: {rows: {}}"))?;
    project.fails("deploy", &["would start empty", "stays in /var/lib/db"])?;
    project.write("compose.yaml", &compose.replace("/var/lib/db:", "/var/lib/db2:"))?;
    project.fails("deploy", &["would be the server's /var/lib/db2", "stays in /var/lib/db."])?;
    shell(node, "mv /var/lib/mnt/part /var/lib/mnt/moved")?;
    project.write("compose.yaml", &compose.replace("sleep 1000", "sleep 3000"))?;
    project.fails("deploy", &["shop_part could not start again", "/var/lib/mnt/part"])?;
    project.write("compose.yaml", &compose.replace("mnt/part", "mnt/moved").replace("sleep 1000", "'false'"))?;
    project.fails("deploy", &["shop_part follows its data to /var/lib/mnt/moved"])?;
    expect(&project, "part.1", "cat /data/rows", "1")?;
    shell(node, "test ! -e /var/lib/mnt/part")?;
    project.write("compose.yaml", &compose.replace("mnt/part", "mnt/moved"))?;
    project.succeeds("deploy", &[])?;
    expect(&project, "part.1", "cat /data/rows", "1")?;
    project.fails("stack rollback shop 1", &["would start empty in /var/lib/mnt/part"])?;
    shell(node, "mv /var/lib/mnt/moved /var/lib/mnt/aside")?;
    let running = project.succeeds("ps -q --filter name=shop_part", &[])?;
    project.succeeds(&format!("kill {}", running.trim()), &[])?;
    wait::until("the refusal", || project.succeeds("service why shop_part", &["moved was moved or deleted"]))?;
    shell(node, "test ! -e /var/lib/mnt/moved && mv /var/lib/mnt/aside /var/lib/mnt/moved")?;
    expect(&project, "part.1", "cat /data/rows", "1")?;
    // What is deleted on a mounted disk is created again when the user restarts the service.
    shell(node, "rm -r /var/lib/mnt/moved")?;
    restart("part")?;
    run(&project, "part.1", "test ! -e /data/rows && echo 2 >/data/rows")?;
    project.succeeds("service stop shop_part", &[])?;
    shell(node, "mkdir /var/lib/mnt/last && mv /var/lib/mnt/moved/rows /var/lib/mnt/last")?;
    let forgotten = "  jobs: {image: busybox, volumes: ['/var/lib/mnt/moved:/data']}\n";
    project.write("compose.yaml", &(compose.replace("mnt/part", "mnt/last") + forgotten))?;
    project.fails("deploy", &["shop_jobs still mounts /var/lib/mnt/moved"])?;
    project.write("compose.yaml", &compose.replace("mnt/part", "mnt/last"))?;
    project.succeeds("deploy", &["follows its data"])?;
    shell(node, "mv /var/lib/mnt/last /var/lib/mnt/final")?;
    project.succeeds("service update --mount-add type=bind,src=/var/lib/mnt/final,dst=/data shop_part", &[])?;
    project.fails("service rollback shop_part", &["could not start again", "/var/lib/mnt/last"])?;
    expect(&project, "part.1", "cat /data/rows", "2")
}

fn renamed_volume(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let compose = |key: &str, options: &str| {
        format!(
            "services:\n  db: {{{COMMON}, command: sleep 1000, volumes: ['{key}:/data'], deploy: {{{QUICK}}}}}\n\
             volumes: {{{key}: {{{options}}}}}\n"
        )
    };
    let project = Project::new(lab.node(1), &[("compose.yaml", &compose("data", ""))])?;
    project.succeeds("deploy", &[])?;
    run(&project, "db.1", "echo 1 >/data/rows")?;
    project.write("compose.yaml", &compose("rows", ""))?;
    project.fails("deploy", &["would start empty", "{name: shop_data}"])?;
    project.write("compose.yaml", &compose("rows", "").replace("db:", "postgres:"))?;
    for command in ["deploy --prune", "deploy"] {
        project.fails(command, &["shop_postgres would start empty"])?;
    }
    for other in ["./rows:/data", "rows:/data/", "/data", "rows:/data/17"] {
        project.write("compose.yaml", &compose("rows", "").replace("rows:/data", other))?;
        project.fails("deploy", &["would start empty"])?;
    }
    project.write("compose.yaml", &compose("data", "").replace("data:/data", "data:/other"))?;
    project.fails("deploy", &["/data of service shop_db would no longer show its data"])?;
    project.write("compose.yaml", &compose("rows", "").replace("rows:/data", "/var/lib/rows:/data"))?;
    project.fails("deploy", &["would be the server's /var/lib/rows", "stays in shop_data"])?;
    project.write("compose.yaml", &compose("rows", "driver_opts: {type: tmpfs, device: tmpfs}"))?;
    project.fails("deploy", &["would be the new volume shop_rows", "stays in shop_data"])?;
    project.succeeds("volume create spare", &[])?;
    project.write("compose.yaml", &compose("rows", "name: spare"))?;
    project.fails("deploy", &["volume spare", "stays in shop_data"])?;
    project.write("compose.yaml", &compose("rows", "name: shop_data"))?;
    project.succeeds("deploy", &[])?;
    expect(&project, "db.1", "cat /data/rows", "1")?;
    project.write("compose.yaml", &compose("data", "driver_opts: {type: tmpfs, device: tmpfs}"))?;
    project.succeeds("deploy --diff", &["shop_data keeps its earlier driver_opts"])?;
    project.write("compose.yaml", &compose("rows", ""))?;
    project.succeeds("deploy --yes", &["stays in shop_data"])?;
    expect(&project, "db.1", "ls /data", "")?;
    project.succeeds("stack rollback shop", &["would go back to earlier data", "stays in shop_rows"])?;
    expect(&project, "db.1", "cat /data/rows", "1")?;
    let protected = "postgres: {x-skep: {backup: '@yearly', backup-to: /var/lib/backups}, ";
    project.write("compose.yaml", &compose("data", "").replace("db: {", protected))?;
    project.succeeds("deploy --prune", &[])?;
    project.succeeds("stack rollback shop 1", &["service shop_db keeps its present settings for"])?;
    project.succeeds("service inspect shop_db", &["@yearly"]).map(drop)
}

fn rollback_of_the_reading(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let web = format!("services:\n  web: {{{COMMON}, command: sleep 2000, deploy: {{{QUICK}}}}}\n");
    let both =
        format!("{web}  db: {{{COMMON}, command: sleep 1000, volumes: ['./data:/data'], deploy: {{{QUICK}}}}}\n");
    let project = Project::new(lab.node(1), &[("compose.yaml", &web)])?;
    project.succeeds("deploy --read-as stack", &[])?;
    project.write("compose.yaml", &both)?;
    project.succeeds("deploy --read-as compose", &[])?;
    run(&project, "db.1", "echo 1 >/data/rows")?;
    project.succeeds("stack rollback shop 1", &[])?;
    shell(lab.node(1), &format!("mkdir -p {}/data", project.directory.display()))?;
    project.fails("deploy", &["has its data", "--read-as compose"])?;
    project.succeeds("deploy --yes", &[])?;
    project.fails("deploy --read-as compose", &["would be put aside", "--no-copy-data"])?;
    project.succeeds("deploy --read-as compose --no-copy-data --yes", &[])?;
    expect(&project, "db.1", "cat /data/rows", "1")
}

fn changed_mounts(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let project = Project::new(lab.node(1), &[("wal.db", "SQLite format 3\0\x10\0\x02\x02")])?;
    let mount = |volumes: &str| {
        let service = format!("{COMMON}, command: sleep 1000, deploy: {{{QUICK}}}, volumes: [{volumes}]");
        project.write("compose.yaml", &format!("services: {{app: {{{service}}}}}"))
    };
    mount("'./wal.db:/wal.db'")?;
    project.fails("deploy", &["WAL mode", "mount the directory"])?;

    let directory = project.directory.display();
    shell(
        lab.node(1),
        &format!("mount -t tmpfs server {directory}; cd {directory}; mkdir -p data/db; echo old >data/db/rows"),
    )?;
    mount("'./data/db:/db', './data:/view:ro'")?;
    project.fails("deploy", &["A node has data in", "--copy-data"])?;
    project.succeeds("deploy --copy-data", &[])?;
    expect(&project, "app.1", "echo new >>/db/rows; cat /view/db/rows", "old new")?;
    mount("'./data/renamed:/db', './data:/view:ro'")?;
    project.fails("deploy --no-copy-data", &["would no longer find what it has written to /db"])?;
    mount("'./data:/data'")?;
    project.fails("deploy --no-copy-data", &["/db of service shop_app would no longer show its data"])?;
    project.succeeds("deploy --no-copy-data --yes", &[])?;
    expect(&project, "app.1", "cat /data/db/rows", "old new")?;
    project.succeeds("deploy", &["No service changes"])?;

    project
        .write("compose.yaml", "services: {renamed: {image: busybox, command: sleep 5, volumes: ['./data:/other']}}")?;
    project.fails("deploy", &["beside service shop_app", "--prune"])?;
    mount("'/var/lib/elsewhere:/data'")?;
    project.fails("deploy", &["nothing would mount", "--yes"])?;
    mount("'./renamed:/data'")?;
    project.fails("deploy", &["/data of service shop_app would start empty", "--yes"])?;
    project.succeeds("stack rm --detach=false shop", &[])?;
    project.fails("deploy", &["would start empty"])?;
    mount("'./data:/data'")?;
    project.succeeds("deploy", &[])?;
    mount("'./data:/data', './uploads:/data/up'")?;
    project.succeeds("deploy", &["hides whatever was written to /data/up"])?;
    project.succeeds("stack rollback shop", &["keeps what was written to /data/up"])?;
    expect(&project, "app.1", "cat /data/db/rows", "old new")
}

/// The app is on the host's network, and so also shows that an unchanged deploy of such a service changes nothing.
fn failed_migration(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let compose = format!(
        "services:\n  migrate: {{image: busybox, command: sh /app/code, volumes: ['.:/app']}}\n  app: {{{COMMON}, command: \
         sleep 1000, volumes: ['.:/app'], network_mode: host, deploy: {{{QUICK}}}, depends_on: {{migrate: {{condition: \
         service_completed_successfully}}}}}}\n"
    );
    let project = Project::new(lab.node(1), &[("compose.yaml", &compose), ("code", "true")])?;
    project.succeeds("deploy", &[])?;
    project.succeeds("deploy", &["No service changes"])?;
    project.write("code", "false")?;
    project.fails("deploy", &["The stack runs release 1"])?;
    project.succeeds("service run shop_migrate", &[])?;
    project.fails("service update --force shop_migrate", &["files of another release"])?;
    expect(&project, "app.1", "cat /app/code", "true")?;
    project.write(
        "compose.yaml",
        &format!("services: {{app: {{{COMMON}, command: sleep 1000, volumes: ['.:/app'], deploy: {{{QUICK}}}}}}}"),
    )?;
    project.fails("deploy", &["shop_migrate is left out"])?;
    project.succeeds("deploy --prune", &["Removing service shop_migrate"])?;
    project.succeeds("service update -d --replicas 0 --label-add skep.unfinished-restore=1a2b shop_app", &[])?;
    project.fails("stack rm shop", &["has not finished"]).map(drop)
}

fn newest_files(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    // The second migration makes the old worker exit, and reads its own file once that has started again.
    let compose = format!(
        "services:
  migrate: {{image: busybox, command: sh /app/migration, volumes: ['./app:/app']}}
  worker:
    {{{COMMON}, user: '33', command: sh /app/worker, deploy: {{{QUICK}, restart_policy: {{delay: 100ms}}}},
    volumes: ['./app:/app', './plugins:/plugins'], depends_on: {{migrate: {{condition: service_completed_successfully}}}}}}
  reader:
    {{{COMMON}, user: '101', command: sleep 1000, deploy: {{{QUICK}}}, depends_on: [worker],
    volumes: ['./app:/app:ro', './data:/data']}}
"
    );
    let worker = "rm -f /app/exit; until test -e /app/exit; do sleep 0.1; done";
    let project = Project::new(lab.node(1), &[("compose.yaml", &compose)])?;
    for name in ["app", "plugins", "data"] {
        fs::create_dir(project.directory.join(name))?;
    }
    chown(project.directory.join("data"), Some(472), Some(0))?;
    project.write("app/worker", worker)?;
    project.write("app/migration", "true")?;
    project.succeeds("deploy", &[])?;
    expect(&project, "reader.1", "stat -c %u /app /app/worker /data", "33 33 472")?;
    project.write("app/migration", "touch /app/exit; while test -e /app/exit; do sleep 0.1; done; cat /app/2.sql")?;
    project.write("app/2.sql", "select 1")?;
    project.write("plugins/first", "1")?;
    project
        .write("compose.yaml", &compose.replace("user: '33',", "user: '33', x-skep: {paths: {./plugins: merged}},"))?;
    project.succeeds("deploy", &[])?;
    expect(&project, "worker.1", "touch /plugins/own; ls /plugins", "first own")?;
    project.succeeds("stack rollback shop", &[])?;
    expect(&project, "worker.1", "ls /plugins; ls /app", "own migration worker")?;

    let clone = Project { manager: project.manager, directory: project.manager.scratch().join("clone/shop") };
    project.write("app/migration", "true")?;
    let commit = "git init -q; git add .; git -c user.name=a -c user.email=a@b.test commit -qm all";
    let script = format!("cd {}; {commit}; git clone -q . ../clone/shop", project.directory.display());
    shell(project.manager, &script)?;
    project.write("app/post", "1")?;
    fs::create_dir(project.directory.join("app/spool"))?;
    let chmod = |mode| fs::set_permissions(project.directory.join("app/worker"), fs::Permissions::from_mode(mode));
    chmod(0o666)?;
    project.succeeds("deploy", &[])?;
    clone.fails("deploy", &["would be removed: ./app/post, ./app/spool/."])?;
    clone.succeeds("deploy --yes", &["chmod or chown of ./app/worker (666)"])?;
    expect(&project, "worker.1", "stat -c %a /app/worker", "666")?;
    chmod(0o644)?;
    project.succeeds("deploy", &[])?;
    expect(&project, "worker.1", "stat -c %a /app/worker", "644")?;

    project.write("compose.yaml", &compose.replace(":/app'", ":/app:ro'"))?;
    project.fails("deploy", &["would no longer see what has been written to /app"])?;
    fs::rename(project.directory.join("app"), project.directory.join("src"))?;
    project.write("compose.yaml", &compose.replace("./app:", "./src:"))?;
    project.fails("deploy", &["nothing would mount shop_app-"]).map(drop)
}

const DATABASE: &str = r#"FROM postgresql-base
RUN echo postgres:x:999:999::/data:/bin/sh >>/etc/passwd && \
    mkdir -p /var/run/postgresql && chown postgres /var/run/postgresql
ENV PATH=/usr/lib/postgresql/15/bin:/usr/bin PGDATA=/data
USER postgres
VOLUME /data
CMD test -f /data/PG_VERSION || initdb --locale=C --auth=trust --no-sync; exec postgres -c jit=off -c shared_buffers=8MB
"#;

fn postgresql_in_a_directory(lab: &Lab) -> Result<()> {
    form(lab, 3)?;
    lab.node(1).ok(&["import", &environment("SKEP_TEST_POSTGRESQL_TAR").to_string_lossy(), "postgresql-base"])?;
    let compose = format!(
        "services:\n  db: {{build: ., restart: always, volumes: ['./data:/data', './row.sql:/row.sql'], deploy: {{{QUICK}}}, \
         healthcheck: {{test: \"psql -c ''\", interval: 1s, start_period: 2m}}}}\n"
    );
    let project = Project::new(lab.node(1), &[("compose.yaml", &compose), ("Dockerfile", DATABASE)])?;
    let insert = || run(&project, "db.1", "psql -v ON_ERROR_STOP=1 -f /row.sql");
    for number in 1..=10 {
        project.write(
            "row.sql",
            &format!("create table if not exists items (n int); insert into items values ({number});"),
        )?;
        project.succeeds("deploy", &[&format!("release {number}")])?;
        insert()?;
    }
    drain(&project, &["db"])?;
    project.succeeds("stack rollback shop", &[])?;
    insert()?;
    expect(&project, "db.1", "psql -qAt -c 'select n from items order by n'", "1 2 3 4 5 6 7 8 9 9 10")
}

fn later_operations(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let sleeps = format!("command: sleep 1000, deploy: {{{QUICK}}}");
    let compose = format!(
        "services:
  writer: {{{COMMON}, {sleeps}, profiles: [tools], volumes: ['./out:/out']}}
  reader: {{{COMMON}, {sleeps}, volumes: ['./out:/out:ro']}}
  cache: {{{COMMON}, {sleeps}, volumes: [/cache], environment: ['SIZE=${{SIZE:-1}}']}}
  server: {{image: busybox, restart: 'no', stop_grace_period: 100ms, {sleeps},
    depends_on: {{cache: {{condition: service_started, restart: true}}}}}}
"
    );
    let project = Project::new(lab.node(1), &[("compose.yaml", &compose), ("out", "seed")])?;
    project.succeeds("deploy --profile tools", &[])?;
    run(&project, "writer.1", "echo written >/out")?;
    project.succeeds("deploy", &[])?;
    expect(&project, "reader.1", "cat /out", "written")?;

    project.succeeds("env set SIZE=2", &["Updating service shop_server"])?;
    run(&project, "cache.1", "touch /cache/own /same-container")?;
    project.succeeds("service scale shop_cache=3", &[])?;
    expect(&project, "cache.1", "test -e /same-container; ls /cache", "own")?;
    for task in ["cache.2", "cache.3"] {
        expect(&project, task, "ls /cache", "")?;
    }
    drain(&project, &["server"])
}
