//! The daemon as `deploy/install.sh` installs it, on a machine of its own with a real systemd.

use crate::Scenario;
use anyhow::{Result, ensure};
use skep_conformance::client::environment;
use skep_conformance::{Host, Machine, wait};

pub(crate) const SCENARIOS: &[Scenario] = &[("systemd_heals_an_installed_daemon", heals)];

/// The unit of an installed daemon.
struct Unit<'a>(&'a Machine);

impl Unit<'_> {
    fn property(&self, name: &str) -> Result<String> {
        self.0.run(&["systemctl", "show", "--value", "--property", name, "skep.service"])
    }

    /// Waits until the daemon runs as another process than before.
    fn new_daemon(&self, before: &str) -> Result<String> {
        wait::until("systemd to start the daemon again", || {
            let state = self.property("ActiveState")?;
            let pid = self.property("MainPID")?;
            ensure!(state == "active" && pid != before && pid != "0", "{state}, {pid}");
            Ok(pid)
        })
    }
}

/// Pid of the one container's process.
fn container(machine: &Machine) -> Result<String> {
    machine.run(&["skep", "inspect", "--format", "{{.State.Status}} {{.State.Pid}}", "held"])
}

fn heals(host: &mut Host) -> Result<()> {
    host.stop_daemon()?;
    let hierarchies = || std::fs::read_to_string("/proc/self/cgroup");
    let before = hierarchies()?;
    let machine = Machine::beside(host)?;
    // Shorten systemd's timeouts for the test.
    let fast = "[Service]\nWatchdogSec=4\nTimeoutAbortSec=1\nRestartSec=100ms\n";
    machine.write("/etc/systemd/system/skep.service.d/fast.conf", fast)?;
    let installer = machine.shell("sha256sum --quiet -c SHA256SUMS; tar xzf skep-*.tar.gz; echo skep-*/install.sh")?;
    let installed = machine.run(&[&installer])?;
    ensure!(installed.contains("skep runs"), "{installed}");
    let complaints = machine.shell("systemd-analyze verify skep.service 2>&1")?;
    ensure!(complaints.is_empty(), "{complaints}");
    machine.upload(&environment("SKEP_TEST_BUSYBOX_TAR"))?;
    machine.run(&["skep", "import", "busybox.tar", "busybox"])?;
    machine.run(&["skep", "run", "-d", "--name", "held", "busybox", "sleep", "100000"])?;
    let held = container(&machine)?;
    ensure!(held.starts_with("running "), "{held}");

    let unit = Unit(&machine);
    let mut daemon = unit.property("MainPID")?;
    // Once with a killed daemon and once with a hung one.
    for signal in ["KILL", "STOP"] {
        machine.run(&["systemctl", "kill", "--kill-whom=main", "--signal", signal, "skep.service"])?;
        daemon = unit.new_daemon(&daemon)?;
        ensure!(container(&machine)? == held, "after {signal}");
    }
    machine.run(&["systemctl", "reload", "skep.service"])?;
    ensure!(unit.property("MainPID")? == daemon, "reloading is no restart");
    machine.run(&["systemctl", "stop", "skep.service"])?;
    machine.run(&["systemctl", "start", "skep.service"])?;
    ensure!(container(&machine)? == held, "after an orderly stop");

    let removed = machine.run(&[&installer, "--uninstall"])?;
    ensure!(removed.contains("1 running containers") && removed.contains("/var/lib/skep"), "{removed}");
    machine.run(&[&installer])?;
    ensure!(container(&machine)? == held, "after a removal and a new installation");

    machine.run(&[&installer, "--uninstall", "--purge"])?;
    let script = "command -v skep || systemctl cat skep.service || ls -A /var/lib/skep | grep . || pgrep -x skep";
    let left = machine.command(&["sh", "-c", script]).output()?;
    ensure!(!left.status.success(), "{}", String::from_utf8_lossy(&left.stdout));
    drop(machine);
    ensure!(hierarchies()? == before, "its systemd changed the control groups of all machines");
    Ok(())
}
