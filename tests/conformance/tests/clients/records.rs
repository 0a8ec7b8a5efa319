//! Damaged files in the data root, and its permissions.

use crate::{Scenario, say};
use anyhow::{Context, Result, ensure};
use skep_conformance::host::HOST_ADDRESS;
use skep_conformance::{Host, wait};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

pub(crate) const SCENARIOS: &[Scenario] = &[
    ("a_container_outlives_its_record", a_container_outlives_its_record),
    ("damaged_lists_cost_only_what_they_said", damaged_lists_cost_only_what_they_said),
];

/// Scenarios that do not depend on the client.
pub(crate) const ONCE: &[Scenario] = &[
    ("other_users_read_nothing", other_users_read_nothing),
    ("a_damaged_file_of_the_swarm_costs_nothing_else", damaged_swarm_files),
];

fn data_root(host: &Host) -> PathBuf {
    host.scratch().join("lib")
}

/// Starts a container with data that must not be lost.
fn precious(host: &Host) -> Result<(String, u64)> {
    let script = "echo precious >/data; echo precious >/anonvol/x; echo said; sleep 100000";
    let id = host.ok(&["run", "-d", "--name", "db", "-v", "/anonvol", "busybox", "sh", "-c", script])?;
    wait::until("its output", || {
        ensure!(host.ok(&["logs", "db"])? == "said");
        Ok(())
    })?;
    let pid = host.inspect(&["inspect", "db"])?["State"]["Pid"].as_u64().context("pid")?;
    Ok((id, pid))
}

fn a_container_outlives_its_record(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let (id, pid) = precious(host)?;
    let record = data_root(host).join("containers").join(&id).join("container.json");
    let acknowledged = record.with_file_name("container.json.acknowledged");
    let whole = fs::read_to_string(&record)?;
    let newer = whole.replacen("\"status\":\"running\"", "\"status\":\"hibernating\"", 1);
    ensure!(newer != whole);
    for damaged in ["", &whole[..whole.len() / 2], &newer] {
        host.stop_daemon()?;
        // Otherwise an empty record would be repaired.
        let _ = fs::remove_file(&acknowledged);
        fs::write(&record, damaged)?;
        host.start_daemon()?;
        let row = host.ok(&["ps", "-a", "--no-trunc", "--format", "{{.ID}} {{.Status}}"])?;
        ensure!(row.starts_with(&id) && row.contains("record cannot be read"), "{row}");
        let log = fs::read_to_string(host.scratch().join("daemon.log"))?;
        ensure!(log.contains(&record.display().to_string()), "the log does not name the file");
        let refusal = host.refused(&["rm", &id])?;
        ensure!(refusal.contains("container.json cannot be read") && refusal.contains("--force"), "{refusal}");
        host.ok(&["container", "prune", "-f"])?;
        host.ok(&["volume", "prune", "-f"])?;
        ensure!(host.ok(&["logs", &id])? == "said");
        ensure!(Path::new(&format!("/proc/{pid}")).exists(), "its process was ended");
        host.ok(&["run", "--rm", "busybox", "true"])?;
        host.stop_daemon()?;
        fs::write(&record, &whole)?;
        host.start_daemon()?;
        ensure!(host.ok(&["exec", "db", "cat", "/data", "/anonvol/x"])? == "precious\nprecious");
    }
    host.stop_daemon()?;
    let _ = fs::remove_file(&acknowledged);
    fs::write(&record, "")?;
    host.start_daemon()?;
    host.ok(&["rm", "-f", "-v", &id])?;
    ensure!(!Path::new(&format!("/proc/{pid}")).exists());
    ensure!(host.ok(&["ps", "-aq"])?.is_empty() && host.ok(&["volume", "ls", "-q"])?.is_empty());
    Ok(())
}

fn damaged_lists_cost_only_what_they_said(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    host.ok(&["volume", "create", "store"])?;
    host.ok(&["run", "--rm", "-v", "store:/d", "busybox", "sh", "-c", "echo precious >/d/x"])?;
    let image = host.ok(&["images", "-q", "--no-trunc", "busybox"])?;
    let (id, pid) = precious(host)?;
    for file in ["image/repositories.json", "volumes/store/volume.json", "network/networks.json"] {
        for damage in [|_: &[u8]| Vec::new(), |whole: &[u8]| whole[..whole.len() / 2].to_vec()] {
            let path = data_root(host).join(file);
            host.stop_daemon()?;
            let damaged = damage(&fs::read(&path)?);
            fs::write(&path, damaged)?;
            host.start_daemon()?;
            let log = fs::read_to_string(host.scratch().join("daemon.log"))?;
            ensure!(log.contains(&path.display().to_string()), "the log does not name {file}");
            let seen = host.ok(&["run", "--rm", "-v", "store:/d", &image, "cat", "/d/x"])?;
            ensure!(seen == "precious", "{file}: {seen}");
            ensure!(host.ok(&["exec", &id, "cat", "/data"])? == "precious", "{file}");
            ensure!(Path::new(&format!("/proc/{pid}")).exists());
        }
    }
    Ok(())
}

type Damage = fn(&Path) -> Result<()>;

/// Damages done to each file in turn.
const DAMAGES: [(&str, Damage); 5] = [
    ("missing", |path| Ok(fs::remove_file(path)?)),
    ("empty", |path| Ok(fs::write(path, "")?)),
    ("cut in half", |path| {
        let whole = fs::read(path)?;
        Ok(fs::write(path, &whole[..whole.len() / 2])?)
    }),
    ("overwritten in the middle", |path| {
        let mut bytes = fs::read(path)?;
        let middle = bytes.len() / 2;
        let noise = b"\x9c\x01\xf2%\x0b\xe7\x88\xff\x00k\xd1\"\x97\xaa\x1f\xc4";
        bytes.splice(middle..(middle + noise.len()).min(bytes.len()), noise.iter().copied());
        Ok(fs::write(path, bytes)?)
    }),
    ("unreadable", |path| {
        fs::remove_file(path)?;
        Ok(fs::create_dir(path)?)
    }),
];

fn files_below(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() { files.extend(files_below(&path)?) } else { files.push(path) }
    }
    files.sort();
    Ok(files)
}

fn damaged_swarm_files(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    host.ok(&["swarm", "init", "--advertise-addr", HOST_ADDRESS])?;
    host.ok(&["config", "create", "kept", "/etc/hostname"])?;
    let (id, pid) = precious(host)?;
    host.stop_daemon()?;
    let swarm = data_root(host).join("swarm");
    let whole = host.scratch().join("whole");
    let copy = |from: &Path, to: &Path| {
        let copied = std::process::Command::new("cp").arg("-a").args([from, to]).status()?;
        ensure!(copied.success());
        Ok(())
    };
    copy(&swarm, &whole)?;
    for (number, file) in files_below(&swarm)?.into_iter().enumerate() {
        let damages = DAMAGES.iter().cycle().skip(number).take(DAMAGES.len());
        for (what, damage) in damages {
            damage(&file)?;
            let look = |host: &Host| {
                ensure!(host.ok(&["exec", &id, "cat", "/data"])? == "precious");
                ensure!(Path::new(&format!("/proc/{pid}")).exists(), "its process was ended");
                wait::until("the swarm, or a reason why not", || {
                    let info = host.get("/info")?;
                    let error = info["Swarm"]["Error"].as_str().unwrap_or_default().to_owned();
                    let works = host.ok(&["config", "ls", "--format", "{{.Name}}"]);
                    let is_told = error.contains(&swarm.display().to_string());
                    ensure!(
                        works.as_ref().is_ok_and(|names| names == "kept") || is_told,
                        "{works:?}\n{}",
                        info["Swarm"]
                    );
                    Ok(error)
                })
            };
            host.start_daemon()
                .and_then(|()| look(host))
                .map(|error| say(&format!("{} {what}: {error}", file.display())))
                .with_context(|| format!("{} {what}", file.display()))?;
            host.stop_daemon()?;
            fs::remove_dir_all(&swarm)?;
            copy(&whole, &swarm)?;
        }
    }
    host.start_daemon()?;
    wait::until("the swarm to be back", || host.ok(&["config", "inspect", "kept"])).map(drop)
}

/// Lists the files at or below `places` that `nobody` can read, given their paths.
fn readable_by_nobody(host: &Host, places: &[&Path]) -> Result<Vec<PathBuf>> {
    let list = "find \"$@\" -print0 | setpriv --reuid 65534 --regid 65534 --clear-groups xargs -0 -n 100 sh -c '
        for path; do if [ -r \"$path\" ]; then echo \"$path\"; fi; done' sh";
    let pid = host.daemon_pid().to_string();
    let places: Vec<String> = places.iter().map(|place| place.display().to_string()).collect();
    let mut command = host.inside(&["nsenter", "-t", &pid, "-m", "sh", "-c", list, "sh"]);
    let output = command.args(places).stdin(Stdio::null()).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?.lines().map(PathBuf::from).collect())
}

fn other_users_read_nothing(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    precious(host)?;
    host.ok(&["run", "--rm", "-v", "store:/d", "busybox", "sh", "-c", "echo precious >/d/x"])?;
    host.ok(&["swarm", "init", "--advertise-addr", HOST_ADDRESS])?;
    let secret = host.scratch().join("secret");
    fs::write(&secret, "hush")?;
    host.ok(&["secret", "create", "pw", &secret.to_string_lossy()])?;
    host.ok(&["service", "create", "--name", "web", "--secret", "pw", "busybox", "sleep", "100000"])?;
    // As older versions left it.
    host.stop_daemon()?;
    let data = data_root(host);
    let exec = host.exec_root().to_owned();
    for directory in [host.scratch(), &data, &exec] {
        fs::set_permissions(directory, fs::Permissions::from_mode(0o755))?;
    }
    for directory in ["image", "containers", "overlay", "network", "plugins", "volumes"] {
        fs::set_permissions(data.join(directory), fs::Permissions::from_mode(0o755))?;
    }
    host.start_daemon()?;
    // The daemon also restricts the root directories, but their contents must not rely on that.
    for directory in [&data, &exec] {
        fs::set_permissions(directory, fs::Permissions::from_mode(0o755))?;
    }
    let open = host.scratch().join("open");
    fs::write(&open, "")?;
    let mut found = readable_by_nobody(host, &[&open, &data, &exec])?;
    // These paths are expected to be readable.
    let expected = [open, data, exec.clone(), exec.join("skep.pid"), exec.join("owner"), exec.join("home")];
    ensure!(found.contains(&expected[0]), "the way to the roots is closed: nothing is tested");
    found.retain(|path| !expected.contains(path));
    ensure!(found.is_empty(), "any user may read {found:#?}");
    // Users inside a container are unaffected.
    let script = "cat /etc/resolv.conf /etc/hosts /etc/hostname /d/x >/dev/null && ls / >/dev/null && echo fine";
    let seen = host.ok(&["run", "--rm", "-u", "1000", "-v", "store:/d", "busybox", "sh", "-c", script])?;
    ensure!(seen == "fine", "{seen}");
    ensure!(host.ok(&["exec", "-u", "1000", "db", "cat", "/anonvol/x"])? == "precious");
    Ok(())
}
