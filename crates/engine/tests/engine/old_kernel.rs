//! Tests of containers on kernels before 5.12, simulated by hiding mount_setattr(2) from a copy of this program.

use crate::machine::{Machine, shell};
use libseccomp::{ScmpAction, ScmpFilterContext, ScmpSyscall};
use nix::mount::{MsFlags, mount};
use skep_model::container::HostConfig;
use std::process::Command;

/// Names the file to which [`mounts_have_the_requested_flags`] writes what its containers saw.
const REPORT_VARIABLE: &str = "SKEP_TEST_MOUNT_REPORT";
/// Prints each mount's path, type and flags, the devices, and what procfs and sysfs show of the namespaces.
const SHOW_MOUNTS: &str = "busybox awk '{ print $5, $(NF-2), $6 }' /proc/self/mountinfo | busybox sort; \
                           busybox ls /dev /sys/class/net; busybox cat /proc/1/comm; true";

#[test]
fn mounts_are_the_same_without_mount_setattr() {
    let expected = report_of_child_process();
    // The filter applies to this thread and its children only.
    let old_kernel = std::thread::spawn(|| {
        let mut filter = ScmpFilterContext::new(ScmpAction::Allow).unwrap();
        filter.set_ctl_nnp(false).unwrap();
        filter.add_rule(ScmpAction::Errno(libc::ENOSYS), ScmpSyscall::from_name("mount_setattr").unwrap()).unwrap();
        filter.load().unwrap();
        report_of_child_process()
    });
    assert_eq!(old_kernel.join().unwrap(), expected);
}

fn report_of_child_process() -> String {
    let dir = tempfile::tempdir().unwrap();
    let report = dir.path().join("report");
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "old_kernel::mounts_have_the_requested_flags"])
        .env(REPORT_VARIABLE, &report)
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    std::fs::read_to_string(report).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn mounts_have_the_requested_flags() {
    let machine = Machine::with_disk(Some("64m")).await;
    // A bind mount must keep the flags of its source.
    let nosuid = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_NOSUID;
    mount(None::<&str>, &machine.config.data_root, None::<&str>, nosuid, None::<&str>).unwrap();
    let given = machine.config.data_root.join("given");
    std::fs::create_dir(&given).unwrap();
    std::fs::write(given.join("file"), "").unwrap();
    let source = given.display();

    let restricted = HostConfig {
        binds: vec![format!("{source}:/t/given:ro"), format!("{source}/file:/new/file:ro")],
        tmpfs: [("/t".into(), "noatime".into()), ("/r".into(), "ro,exec".into())].into(),
        readonly_rootfs: true,
        ..HostConfig::default()
    };
    let own_dev = HostConfig { binds: vec![format!("{source}:/dev")], ..HostConfig::default() };
    let mut report = String::new();
    for host in [restricted, own_dev] {
        let mut spec = shell(&format!("echo >/t/given/written; {SHOW_MOUNTS}"));
        spec.host = host;
        report += &machine.run(spec).await.1;
    }
    for expected in [
        "/ overlay ro",
        "/t/given tmpfs ro,nosuid",
        "/new/file tmpfs ro,nosuid",
        "/t tmpfs rw,nosuid,nodev,noexec,noatime",
        "/r tmpfs ro,nosuid,nodev,relatime",
        "/proc proc rw,nosuid,nodev,noexec",
        "/proc/sys proc ro",
        "/sys sysfs ro,nosuid,nodev,noexec",
        "urandom",
        "file",
    ] {
        assert!(report.lines().any(|line| line.starts_with(expected)), "no {expected} in {report}");
    }
    assert_eq!(std::fs::read_dir(&given).unwrap().count(), 1);

    let mut spec = shell("true");
    spec.host.binds = vec![format!("{source}:/given:ro"), format!("{source}:/given/missing")];
    let (id, _) = Box::pin(machine.engine.create_container(spec)).await.unwrap();
    let error = machine.engine.start_container(&id.0).await.unwrap_err().to_string();
    assert!(skep_fs::detached_mounts::has_mount_setattr() || error.contains("/given/missing: Read-only"), "{error}");

    if let Some(path) = std::env::var_os(REPORT_VARIABLE) {
        std::fs::write(path, report).unwrap();
    }
    machine.close().await;
}
