//! Compares a container's OCI spec with what the kernel reports for its processes. Runs on cgroup v1 and v2.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use skep_conformance::Host;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;

/// Number of container ID characters in the name of its run directory.
const RUN_ID_LETTERS: usize = 16;
/// Mount options that must be present if and only if they are requested.
const RESTRICTIONS: [&str; 4] = ["ro", "nosuid", "nodev", "noexec"];
/// The default capability mask, as the kernel prints it.
const USUAL_CAPABILITIES: &str = "00000000a80425fb";
const CONTROL_GROUPS: &str = "/sys/fs/cgroup";

/// Checks a default container and an additional exec process against the spec.
pub(crate) fn is_kept(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let id = host.ok(&["run", "-d", "--name", "usual", "busybox", "sleep", "10000"])?;
    let run = host.exec_root().join("c").join(&id[..RUN_ID_LETTERS]);
    let spec: Value = serde_json::from_slice(&fs::read(run.join("config.json"))?)?;
    let shown = |path: &str| host.ok(&["exec", "usual", "cat", path]);
    mounts(&spec, &shown("/proc/self/mountinfo")?)?;
    for process in ["1", "self"] {
        status(&spec, &shown(&format!("/proc/{process}/status"))?).with_context(|| format!("process {process}"))?;
        limits(&spec, &shown(&format!("/proc/{process}/limits"))?).with_context(|| format!("process {process}"))?;
    }
    let group = spec["linux"]["cgroupsPath"].as_str().context("a path of control groups")?;
    let pid = host.ok(&["inspect", "--format", "{{.State.Pid}}", "usual"])?;
    let has_own_view = has_namespace(&spec, "cgroup");
    groups(group, &fs::read_to_string(format!("/proc/{pid}/cgroup"))?)?;
    groups(if has_own_view { "/" } else { group }, &shown("/proc/self/cgroup")?).context("one more process")?;
    host.ok(&["rm", "-f", "usual"]).map(drop)
}

fn has_namespace(spec: &Value, kind: &str) -> bool {
    spec["linux"]["namespaces"].as_array().into_iter().flatten().any(|namespace| namespace["type"] == kind)
}

fn texts(list: &Value) -> BTreeSet<&str> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str).collect()
}

/// Checks that every requested mount exists with its restrictions, and that nothing else is mounted.
fn mounts(spec: &Value, mountinfo: &str) -> Result<()> {
    // The last mount on a path hides the earlier ones.
    let present: BTreeMap<&str, BTreeSet<&str>> = mountinfo
        .lines()
        .filter_map(|line| {
            let mut words = line.split(' ').skip(4);
            Some((words.next()?, words.next()?.split(',').collect()))
        })
        .collect();
    let mut wrong = Vec::new();
    let mut expected = BTreeSet::from(["/"]);
    let mut check = |place: &str, wanted: &BTreeSet<&str>| {
        let Some(options) = present.get(place) else { return wrong.push(format!("{place} is not mounted")) };
        let differs = |name: &&&str| options.contains(**name) != wanted.contains(**name);
        let odd: Vec<&&str> = RESTRICTIONS.iter().filter(differs).collect();
        if !odd.is_empty() {
            wrong.push(format!("{place}: {odd:?} differ: wanted {wanted:?}, is {options:?}"));
        }
    };
    for mount in spec["mounts"].as_array().context("mounts")? {
        let place = mount["destination"].as_str().context("a destination")?;
        let options = texts(&mount["options"]);
        check(place, &options);
        expected.insert(place);
        if place == CONTROL_GROUPS {
            // On version 1 each hierarchy is a mount of its own.
            for hierarchy in present.keys().filter(|other| other.starts_with("/sys/fs/cgroup/")) {
                check(hierarchy, &options);
                expected.insert(hierarchy);
            }
        }
    }
    let readonly = texts(&spec["linux"]["readonlyPaths"]);
    for place in readonly.iter().filter(|place| present.contains_key(**place)) {
        check(place, &["ro", "nosuid", "nodev", "noexec"].into());
    }
    expected.extend(readonly);
    expected.extend(texts(&spec["linux"]["maskedPaths"]));
    wrong.extend(
        present.keys().filter(|place| !expected.contains(**place)).map(|place| format!("{place}: not asked for")),
    );
    ensure!(wrong.is_empty(), "{}\n\n{mountinfo}", wrong.join("\n"));
    Ok(())
}

fn status(spec: &Value, status: &str) -> Result<()> {
    let user = &spec["process"]["user"];
    let number = |value: &Value| value.as_u64().unwrap_or_default().to_string();
    let groups: Vec<String> = user["additionalGids"].as_array().into_iter().flatten().map(number).collect();
    let promised = spec["process"]["noNewPrivileges"] == true;
    for (name, expect) in [
        ("Umask", "0022".to_owned()),
        ("Uid", [number(&user["uid"]).as_str(); 4].join("\t")),
        ("Gid", [number(&user["gid"]).as_str(); 4].join("\t")),
        ("Groups", groups.join(" ")),
        ("SigBlk", "0".repeat(16)),
        ("SigIgn", "0".repeat(16)),
        ("CapInh", "0".repeat(16)),
        ("CapPrm", USUAL_CAPABILITIES.to_owned()),
        ("CapEff", USUAL_CAPABILITIES.to_owned()),
        ("CapBnd", USUAL_CAPABILITIES.to_owned()),
        ("CapAmb", "0".repeat(16)),
        ("NoNewPrivs", u8::from(promised).to_string()),
        ("Seccomp", "2".to_owned()),
    ] {
        let is = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        ensure!(is.map(str::trim) == Some(expect.trim()), "{name}: {is:?}, not {expect:?}");
    }
    Ok(())
}

/// Checks the rlimits against `/proc/PID/limits`, whose lines look like `Max open files 1024 524288 files`.
fn limits(spec: &Value, limits: &str) -> Result<()> {
    for limit in spec["process"]["rlimits"].as_array().into_iter().flatten() {
        let name = match limit["type"].as_str() {
            Some("RLIMIT_NOFILE") => "Max open files",
            Some("RLIMIT_NPROC") => "Max processes",
            Some("RLIMIT_CORE") => "Max core file size",
            other => anyhow::bail!("a default container has the limit {other:?}"),
        };
        let line = limits.lines().find_map(|line| line.strip_prefix(name)).context(name)?;
        let present: Vec<&str> = line.split_whitespace().take(2).collect();
        let text = |value: &Value| match value.as_u64() {
            Some(u64::MAX) | None => "unlimited".to_owned(),
            Some(number) => number.to_string(),
        };
        let wanted = [text(&limit["soft"]), text(&limit["hard"])];
        ensure!(present == wanted, "{name}: {present:?}, not {wanted:?}");
    }
    Ok(())
}

/// Checks that the process is in its own cgroup in every hierarchy.
fn groups(group: &str, membership: &str) -> Result<()> {
    let others: Vec<&str> = membership.lines().filter(|line| line.splitn(3, ':').nth(2) != Some(group)).collect();
    ensure!(others.is_empty() && !membership.is_empty(), "not in {group}: {others:?}");
    Ok(())
}
