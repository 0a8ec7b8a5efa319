//! Confinement of an ordinary container: it is denied the system calls, socket families and files that Docker's default
//! profile denies, and nothing else.

use crate::Scenario;
use anyhow::{Result, ensure};
use skep_conformance::Host;
use skep_conformance::client::environment;
use std::collections::BTreeMap;

pub(crate) const SCENARIOS: &[Scenario] =
    &[("the_default_profile_denies_what_dockers_does", system_calls), ("system_files_are_masked", system_files)];

const PROBE: &str = include_str!("confinement/probe.py");
const EPERM: &str = "1";
const ENOSYS: &str = "38";

/// x86-64 system call numbers that are always denied, or that need a capability that containers lack.
#[rustfmt::skip]
const DENIED: &[(u32, &str)] = &[
    (103, "syslog"), (134, "uselib"), (136, "ustat"), (139, "sysfs"), (153, "vhangup"), (155, "pivot_root"),
    (156, "_sysctl"), (163, "acct"), (164, "settimeofday"), (165, "mount"), (166, "umount2"), (167, "swapon"),
    (168, "swapoff"), (169, "reboot"), (170, "sethostname"), (171, "setdomainname"), (172, "iopl"), (173, "ioperm"),
    (174, "create_module"), (175, "init_module"), (176, "delete_module"), (177, "get_kernel_syms"),
    (178, "query_module"), (179, "quotactl"), (180, "nfsservctl"), (181, "getpmsg"), (182, "putpmsg"),
    (183, "afs_syscall"), (184, "tuxcall"), (185, "security"), (212, "lookup_dcookie"), (227, "clock_settime"),
    (236, "vserver"), (237, "mbind"), (238, "set_mempolicy"), (239, "get_mempolicy"), (246, "kexec_load"),
    (248, "add_key"), (249, "request_key"), (250, "keyctl"), (256, "migrate_pages"), (272, "unshare"),
    (279, "move_pages"), (298, "perf_event_open"), (300, "fanotify_init"), (304, "open_by_handle_at"),
    (308, "setns"), (312, "kcmp"), (313, "finit_module"), (320, "kexec_file_load"), (321, "bpf"),
    (323, "userfaultfd"), (425, "io_uring_setup"), (426, "io_uring_enter"), (427, "io_uring_register"),
    (428, "open_tree"), (429, "move_mount"), (430, "fsopen"), (431, "fsconfig"), (432, "fsmount"), (433, "fspick"),
    (438, "pidfd_getfd"), (440, "process_madvise"), (442, "mount_setattr"), (443, "quotactl_fd"),
    (450, "set_mempolicy_home_node"),
];
/// `clone3` hides its flags from a filter, so C libraries are told to use `clone`.
const CLONE3: u32 = 435;
/// Newer system calls, which are either allowed or reported as missing by a filter that does not know them.
const NEWER: [u32; 13] = [451, 452, 453, 454, 455, 456, 457, 458, 462, 463, 464, 465, 466];
/// System call numbers never assigned on x86-64. The two before this range are internal to the kernel and bypass every
/// filter.
const GAP: std::ops::Range<u32> = 337..424;
/// `socket`, `clone` and `personality`, which are tested separately with meaningful arguments.
const BY_ARGUMENTS: [u32; 3] = [41, 56, 135];
/// A system call number higher than any kernel has.
const CALLS_END: u32 = 480;
/// vsock, and the socket families added after SMC and XDP.
const DENIED_FAMILIES: [&str; 5] = ["40", "46", "47", "48", "49"];
/// DECnet, Econet, ATM, IrDA, WANPIPE, ISDN, CAIF and ALG look as if the kernel did not have them.
const ABSENT_FAMILIES: [&str; 8] = ["12", "19", "20", "23", "25", "34", "37", "38"];
const EAFNOSUPPORT: &str = "97";
const ALLOWED_DOMAINS: [&str; 5] = ["0", "8", "20000", "20008", "ffffffff"];

fn probe(host: &Host, more: &[&str]) -> Result<BTreeMap<String, String>> {
    let end = CALLS_END.to_string();
    let shown = host.ok(&[&["run", "--rm"], more, &["python", "python3", "-c", PROBE, &end]].concat())?;
    let pairs = shown.lines().filter_map(|line| line.split_once(' '));
    Ok(pairs.map(|(call, error)| (call.to_owned(), error.to_owned())).collect())
}

fn system_calls(host: &mut Host) -> Result<()> {
    host.ok(&["import", &environment("SKEP_TEST_PYTHON_TAR").to_string_lossy(), "python"])?;
    let confined = probe(host, &[])?;
    let free = probe(host, &["--security-opt", "seccomp=unconfined"])?;
    ensure!(confined.len() == free.len() && confined.len() > CALLS_END as usize, "the probe ended early");
    let mut wrong = Vec::new();
    for (call, error) in &confined {
        let without = &free[call];
        let is_right = match call.split_once(':') {
            Some(("socket", family)) => match family.strip_suffix('+') {
                Some(_) => error == EPERM,
                None if DENIED_FAMILIES.contains(&family) => error == EPERM,
                None if ABSENT_FAMILIES.contains(&family) => error == EAFNOSUPPORT,
                None => error == without,
            },
            Some(("personality", domain)) if ALLOWED_DOMAINS.contains(&domain) => error == without,
            Some(_) => error == EPERM,
            None => match call.parse::<u32>()? {
                CLONE3 => error == ENOSYS,
                number if DENIED.iter().any(|(denied, _)| *denied == number) => error == EPERM,
                number if NEWER.contains(&number) => error == without || error == ENOSYS,
                number if BY_ARGUMENTS.contains(&number) => true,
                // Refused by name or unknown, both are fine.
                number if number > 450 || GAP.contains(&number) => error == EPERM || error == ENOSYS,
                _ => error == without,
            },
        };
        if !is_right {
            wrong.push(format!("{call}: error {error}, without a filter {without}"));
        }
    }
    ensure!(wrong.is_empty(), "not as Docker's profile:\n{}", wrong.join("\n"));
    Ok(())
}

/// Checks that masked paths cannot be read and read-only paths cannot be written.
fn system_files(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let masked = "/proc/asound /proc/acpi /proc/interrupts /proc/kcore /proc/keys /proc/latency_stats \
        /proc/timer_list /proc/timer_stats /proc/sched_debug /proc/scsi /sys/firmware \
        /sys/devices/virtual/powercap /sys/devices/system/cpu/cpu*/thermal_throttle";
    let script = format!(
        "for path in {masked}; do \
             if [ -d $path ]; then ls -A $path; elif [ -e $path ]; then head -c 100 $path; fi; \
         done; \
         for path in /proc/bus /proc/fs /proc/irq /proc/sys /proc/sysrq-trigger /sys; do \
             [ ! -e $path ] || grep -q \" $path [^ ]* ro,\" /proc/self/mounts || echo $path can be written to; \
         done"
    );
    let shown = host.ok(&["run", "--rm", "busybox", "sh", "-c", &script])?;
    ensure!(shown.is_empty(), "{shown}");
    let open =
        host.ok(&["run", "--rm", "--privileged", "busybox", "sh", "-c", "head -c 9 /proc/interrupts | wc -c"])?;
    ensure!(open == "9", "a privileged container sees them: {open}");
    Ok(())
}
