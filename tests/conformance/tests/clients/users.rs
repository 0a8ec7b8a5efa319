//! Tests of containers whose root user is unprivileged on the host.

use crate::Scenario;
use crate::surroundings::Other;
use anyhow::{Result, ensure};
use skep_conformance::{Host, wait};
use std::fs;

pub(crate) const SCENARIOS: &[Scenario] = &[("containers_have_users_of_their_own", own_users)];

fn own_users(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    // The daemon reserves a range of user IDs, so give it a copy of `/etc`.
    let etc = host.scratch().join("etc").display().to_string();
    host.inside_ok(&["cp", "-a", "/etc", &etc])?;
    let script = format!("mount --bind {etc} /etc && exec \"$0\" \"$@\"");
    let start = format!("exec unshare --mount --propagation private sh -c '{script}'");
    let other = Other::start(host, &start, "--userns-remap default")?;
    let host = &*other.host;
    ensure!(fs::read_to_string(format!("{etc}/subuid"))?.contains("dockremap:"), "no range is reserved");

    let private = host.scratch().join("private");
    fs::create_dir_all(&private)?;
    fs::write(private.join("file"), "the host's")?;
    host.inside_ok(&["chmod", "600", &private.join("file").display().to_string()])?;
    let bind = format!("{}:/host", private.display());
    let serve = "mkdir /www; echo served >/www/index.html; touch /data/x; exec httpd -f -h /www";
    let options = ["--name", "web", "-v", "shelf:/data", "-v", &bind, "--tmpfs", "/t", "-p", "8090:80", "--init"];
    host.ok(&[&["run", "-d"], &options[..], &["busybox", "sh", "-c", serve]].concat())?;
    let response = wait::until("an answer", || host.inside_ok(&["curl", "-sSf", "http://127.0.0.1:8090/"]))?;
    ensure!(response == "served", "{response}");
    let pid = host.ok(&["inspect", "--format", "{{.State.Pid}}", "web"])?;
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let user = status.lines().find_map(|line| line.strip_prefix("Uid:\t")?.split('\t').next()?.parse::<u32>().ok());
    ensure!(user.is_some_and(|user| user >= 100_000), "{user:?}");
    let inside = |script: &str| host.ok(&["exec", "web", "sh", "-c", script]);
    ensure!(inside("id -u; stat -c %u /data/x /bin /etc/hosts")? == "0\n0\n0\n0");
    ensure!(host.refused(&["exec", "web", "cat", "/host/file"])?.contains("Permission denied"));

    inside("mkdir /data/part; touch /data/part/y; chown 7:8 /data/part/y")?;
    let part = "--mount=type=volume,src=shelf,dst=/part,volume-subpath=part";
    let skep = host.with(skep_conformance::Client::skep());
    ensure!(skep.ok(&["run", "--rm", part, "busybox", "stat", "-c", "%u:%g", "/part/y"])? == "7:8");
    ensure!(inside("stat -c %u:%g /data/part/y")? == "7:8", "mounting a subpath changed its owners");

    let there = host.scratch().join("there");
    let back = host.scratch().join("back");
    fs::write(&there, "copied")?;
    host.ok(&["cp", &there.display().to_string(), "web:/www/copy"])?;
    ensure!(inside("cat /www/copy; stat -c ' %u' /www/copy")? == "copied 0");
    host.ok(&["cp", "web:/www/copy", &back.display().to_string()])?;
    ensure!(fs::read_to_string(&back)? == "copied");
    host.ok(&["commit", "web", "kept"])?;
    ensure!(host.ok(&["run", "--rm", "kept", "stat", "-c", "%u", "/www/copy"])? == "0");

    let ask = ["busybox", "wget", "-qO-", "http://127.0.0.1/"];
    ensure!(host.ok(&[&["run", "--rm", "--network", "container:web"], &ask[..]].concat())? == "served");
    let listed = host.ok(&["run", "--rm", "--pid", "container:web", "busybox", "ps"])?;
    ensure!(listed.contains("httpd"), "{listed}");
    let device = ["run", "--rm", "--device", "/dev/null:/dev/hole", "busybox", "sh", "-c", "echo gone >/dev/hole"];
    host.ok(&device)?;
    let context = host.scratch().join("context");
    fs::create_dir_all(&context)?;
    fs::write(context.join("Dockerfile"), "FROM busybox\nRUN mkdir /made && chown 7:8 /made\n")?;
    host.ok(&["build", "-t", "made", &context.display().to_string()])?;
    ensure!(host.ok(&["run", "--rm", "made", "stat", "-c", "%u:%g", "/made"])? == "7:8");

    let refused = host.refused(&["run", "--rm", "--privileged", "busybox", "true"])?;
    ensure!(refused.contains("privileged mode is incompatible with user namespaces"), "{refused}");
    let map = ["run", "--rm", "--userns", "host", "--privileged", "busybox", "cat", "/proc/self/uid_map"];
    ensure!(host.ok(&map)?.ends_with("4294967295"), "not the host's users");
    host.ok(&["rm", "-f", "web"])?;
    // What is kept does not depend on the option.
    other.stop()
}
