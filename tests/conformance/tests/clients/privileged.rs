//! The settings that reach beyond a container, which `cargo xtask compare` never sends.

use crate::Scenario;
use anyhow::{Context, Result, ensure};
use skep_conformance::Host;
use skep_conformance::client::success;
use std::process::Command;

pub(crate) const SCENARIOS: &[Scenario] = &[
    ("privileged_containers_and_execs_get_every_capability", privileges),
    ("privileged_modes_share_exactly_the_named_namespace", host_namespaces),
    ("privileged_disk_settings_apply_to_the_named_disk", disks),
];

fn shell(host: &Host, options: &str, script: &str) -> Result<String> {
    let options: Vec<&str> = options.split_whitespace().collect();
    host.ok(&[&["run", "--rm"], &options[..], &["busybox", "sh", "-c", script]].concat())
}

fn privileges(host: &mut Host) -> Result<()> {
    const CAPABILITIES: &str = "grep CapEff /proc/self/status | cut -f2";
    host.import_busybox()?;
    let all = host.inside_ok(&["sh", "-c", CAPABILITIES])?;
    let limits = "grep Seccomp: /proc/self/status | cut -f2; grep ' /sys ' /proc/mounts | cut -d' ' -f4 | cut -c1-2";
    ensure!(shell(host, "", limits)? == "2\nro");
    ensure!(shell(host, "--privileged", limits)? == "0\nrw");
    ensure!(shell(host, "--privileged", CAPABILITIES)? == all);
    ensure!(shell(host, "--cap-add ALL", CAPABILITIES)? == all);
    ensure!(shell(host, "--privileged --user 7", CAPABILITIES)? == "0000000000000000");

    host.ok(&["run", "--detach", "--name", "plain", "busybox", "sleep", "1000"])?;
    ensure!(host.ok(&["exec", "--privileged", "plain", "sh", "-c", CAPABILITIES])? == all);
    ensure!(host.ok(&["exec", "plain", "sh", "-c", CAPABILITIES])? == "00000000a80425fb");
    let refusal = host.refused(&["run", "--rm", "--cpu-rt-runtime", "1000", "busybox", "true"])?;
    ensure!(refusal.contains("CpuRealtimeRuntime"), "{refusal}");
    Ok(())
}

fn host_namespaces(host: &mut Host) -> Result<()> {
    const KINDS: [(&str, &str); 5] =
        [("--uts", "uts"), ("--pid", "pid"), ("--ipc", "ipc"), ("--network", "net"), ("--cgroupns", "cgroup")];
    host.import_busybox()?;
    let daemon = host.daemon_pid();
    for (flag, shared) in KINDS {
        // On cgroup v1 the default is the host's cgroup namespace.
        let private = if shared == "cgroup" { "" } else { "--cgroupns private" };
        let seen = shell(host, &format!("{flag} host {private}"), "ls -l /proc/self/ns")?;
        for (_, kind) in KINDS {
            let own = std::fs::read_link(format!("/proc/{daemon}/ns/{kind}"))?;
            ensure!(seen.contains(&*own.to_string_lossy()) == (kind == shared), "{flag} host, {kind}: {seen}");
        }
    }
    Ok(())
}

fn disks(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let disk = LoopDevice::attach(host)?;
    let path = &disk.0;
    let numbers = std::fs::read_to_string(path.replace("/dev/", "/sys/block/") + "/dev")?;
    let (major, minor) = numbers.trim().split_once(':').context("no device numbers")?;

    let read = format!("mknod /dev/disk b {major} {minor} && head -c 4 /dev/disk 2>&1; true");
    ensure!(shell(host, "", &read)?.contains("not permitted"));
    let rule = format!("--device-cgroup-rule=b {major}:{minor} r");
    ensure!(host.ok(&["run", "--rm", &rule, "busybox", "sh", "-c", &read])? == "rows");
    ensure!(shell(host, "--privileged", &format!("head -c 4 {path}"))? == "rows");
    let written = shell(host, &format!("--device {path}:/dev/disk:r"), "exec 2>&1; echo x >/dev/disk; true")?;
    ensure!(written.contains("not permitted"), "{written}");

    let rates = format!(
        "--device-read-bps {path}:1mb --device-write-bps {path}:2mb --device-read-iops {path}:30 \
         --device-write-iops {path}:40"
    );
    let show = "cd /sys/fs/cgroup; cat io.max 2>/dev/null || cat blkio/blkio.throttle.*_device";
    let limits = shell(host, &rates, show)?;
    let words: Vec<&str> = limits.split([' ', '=', '\n']).collect();
    ensure!([numbers.trim(), "1048576", "2097152", "30", "40"].iter().all(|word| words.contains(word)), "{limits}");
    Ok(())
}

/// The path of a block device that is backed by a file of the test, and begins with `rows`.
struct LoopDevice(String);

impl LoopDevice {
    fn attach(host: &Host) -> Result<Self> {
        let file = host.scratch().join("disk");
        std::fs::write(&file, "rows".repeat(1024))?;
        success(&Command::new("losetup").args(["--find", "--show"]).arg(file).output()?).map(Self)
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        let detached = Command::new("losetup").args(["--detach", &self.0]).status();
        assert!(std::thread::panicking() || detached.is_ok_and(|status| status.success()), "cannot detach {}", self.0);
    }
}
