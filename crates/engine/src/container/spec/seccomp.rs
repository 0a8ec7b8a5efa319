//! Seccomp profiles. The default one allows the system calls of ordinary programs, allows privileged calls only with
//! the matching capability, and fails the rest with EPERM.

use serde_json::{Value, json};
use std::collections::BTreeSet;

const EPERM: u32 = 1;
/// The errno returned for new or unknown system calls, because it makes C libraries fall back to an older call.
const ENOSYS: u32 = 38;

/// The `clone` flags that create namespaces.
const CLONE_NAMESPACES: u64 = 0x7E02_0000;
/// Containers are allowed to use the socket address families numbered below this value, plus those in `FAMILIES`. This
/// leaves out [`ABSENT_FAMILIES`] and vsock, through which a VM can reach its host.
///
/// The seccomp profile is an allowlist because a denylist could be evaded: seccomp compares all 64 bits of an argument
/// while the kernel uses only 32, so a program could set a high bit.
const FAMILIES_BELOW: u64 = 12;
const FAMILIES: [u64; 25] =
    [13, 14, 15, 16, 17, 18, 21, 22, 24, 26, 27, 28, 29, 30, 31, 32, 33, 35, 36, 39, 41, 42, 43, 44, 45];
/// Socket address families for which `socket` fails with `EAFNOSUPPORT` in a container, so that programs carry on
/// without them. Most are obsolete and unmaintained (DECnet, Econet, ATM, IrDA, WANPIPE, ISDN, CAIF). The last is the
/// kernel crypto API (`AF_ALG`), through which a container could modify image files that it shares with other
/// containers.
const ABSENT_FAMILIES: [u64; 8] = [12, 19, 20, 23, 25, 34, 37, 38];
const EAFNOSUPPORT: u32 = 97;
/// Allowed `personality` arguments: Linux, 32-bit Linux, no address randomisation, and query.
const PERSONALITIES: [u64; 5] = [0x0, 0x8, 0x2_0000, 0x2_0008, 0xffff_ffff];

#[rustfmt::skip]
const ALWAYS_ALLOWED: &[&str] = &[
    "accept", "accept4", "access", "adjtimex", "alarm", "bind", "brk", "cachestat", "capget", "capset", "chdir",
    "chmod", "chown", "chown32", "clock_adjtime", "clock_adjtime64", "clock_getres", "clock_getres_time64",
    "clock_gettime", "clock_gettime64", "clock_nanosleep", "clock_nanosleep_time64", "close", "close_range",
    "connect", "copy_file_range", "creat", "dup", "dup2", "dup3", "epoll_create", "epoll_create1", "epoll_ctl",
    "epoll_ctl_old", "epoll_pwait", "epoll_pwait2", "epoll_wait", "epoll_wait_old", "eventfd", "eventfd2", "execve",
    "execveat", "exit", "exit_group", "faccessat", "faccessat2", "fadvise64", "fadvise64_64", "fallocate",
    "fanotify_mark", "fchdir", "fchmod", "fchmodat", "fchmodat2", "fchown", "fchown32", "fchownat", "fcntl",
    "fcntl64", "fdatasync", "fgetxattr", "flistxattr", "flock", "fork", "fremovexattr", "fsetxattr", "fstat",
    "fstat64", "fstatat64", "fstatfs", "fstatfs64", "fsync", "ftruncate", "ftruncate64", "futex", "futex_requeue",
    "futex_time64", "futex_wait", "futex_waitv", "futex_wake", "futimesat", "getcpu", "getcwd", "getdents",
    "getdents64", "getegid", "getegid32", "geteuid", "geteuid32", "getgid", "getgid32", "getgroups", "getgroups32",
    "getitimer", "getpeername", "getpgid", "getpgrp", "getpid", "getppid", "getpriority", "getrandom", "getresgid",
    "getresgid32", "getresuid", "getresuid32", "getrlimit", "get_robust_list", "getrusage", "getsid", "getsockname",
    "getsockopt", "get_thread_area", "gettid", "gettimeofday", "getuid", "getuid32", "getxattr", "getxattrat",
    "inotify_add_watch", "inotify_init", "inotify_init1", "inotify_rm_watch", "io_cancel", "ioctl", "io_destroy",
    "io_getevents", "io_pgetevents", "io_pgetevents_time64", "ioprio_get", "ioprio_set", "io_setup", "io_submit",
    "ipc", "kill", "landlock_add_rule", "landlock_create_ruleset", "landlock_restrict_self", "lchown", "lchown32",
    "lgetxattr", "link", "linkat", "listen", "listmount", "listxattr", "listxattrat", "llistxattr", "_llseek",
    "lremovexattr", "lseek", "lsetxattr", "lstat", "lstat64", "madvise", "map_shadow_stack", "membarrier",
    "memfd_create", "memfd_secret", "mincore", "mkdir", "mkdirat", "mknod", "mknodat", "mlock", "mlock2", "mlockall",
    "mmap", "mmap2", "mprotect", "mq_getsetattr", "mq_notify", "mq_open", "mq_timedreceive",
    "mq_timedreceive_time64", "mq_timedsend", "mq_timedsend_time64", "mq_unlink", "mremap", "mseal", "msgctl",
    "msgget", "msgrcv", "msgsnd", "msync", "munlock", "munlockall", "munmap", "name_to_handle_at", "nanosleep",
    "newfstatat", "_newselect", "open", "openat", "openat2", "pause", "pidfd_open",
    "pidfd_send_signal", "pipe", "pipe2", "pkey_alloc", "pkey_free", "pkey_mprotect", "poll", "ppoll",
    "ppoll_time64", "prctl", "pread64", "preadv", "preadv2", "prlimit64", "process_mrelease", "process_vm_readv",
    "process_vm_writev", "pselect6", "pselect6_time64", "ptrace", "pwrite64", "pwritev", "pwritev2", "read",
    "readahead", "readlink", "readlinkat", "readv", "recv", "recvfrom", "recvmmsg", "recvmmsg_time64", "recvmsg",
    "remap_file_pages", "removexattr", "removexattrat", "rename", "renameat", "renameat2", "restart_syscall",
    "rmdir", "rseq", "rt_sigaction", "rt_sigpending", "rt_sigprocmask", "rt_sigqueueinfo", "rt_sigreturn",
    "rt_sigsuspend", "rt_sigtimedwait", "rt_sigtimedwait_time64", "rt_tgsigqueueinfo", "sched_getaffinity",
    "sched_getattr", "sched_getparam", "sched_get_priority_max", "sched_get_priority_min", "sched_getscheduler",
    "sched_rr_get_interval", "sched_rr_get_interval_time64", "sched_setaffinity", "sched_setattr",
    "sched_setparam", "sched_setscheduler", "sched_yield", "seccomp", "select", "semctl", "semget", "semop",
    "semtimedop", "semtimedop_time64", "send", "sendfile", "sendfile64", "sendmmsg", "sendmsg", "sendto", "setfsgid",
    "setfsgid32", "setfsuid", "setfsuid32", "setgid", "setgid32", "setgroups", "setgroups32", "setitimer",
    "setpgid", "setpriority", "setregid", "setregid32", "setresgid", "setresgid32", "setresuid", "setresuid32",
    "setreuid", "setreuid32", "setrlimit", "set_robust_list", "setsid", "setsockopt", "set_thread_area",
    "set_tid_address", "setuid", "setuid32", "setxattr", "setxattrat", "shmat", "shmctl", "shmdt", "shmget",
    "shutdown", "sigaltstack", "signalfd", "signalfd4", "sigprocmask", "sigreturn", "socketcall", "socketpair",
    "splice", "stat", "stat64", "statfs", "statfs64", "statmount", "statx", "symlink", "symlinkat", "sync",
    "sync_file_range", "syncfs", "sysinfo", "tee", "tgkill", "time", "timer_create", "timer_delete",
    "timer_getoverrun", "timer_gettime", "timer_gettime64", "timer_settime", "timer_settime64", "timerfd_create",
    "timerfd_gettime", "timerfd_gettime64", "timerfd_settime", "timerfd_settime64", "times", "tkill", "truncate",
    "truncate64", "ugetrlimit", "umask", "uname", "unlink", "unlinkat", "uretprobe", "utime", "utimensat",
    "utimensat_time64", "utimes", "vfork", "vmsplice", "wait4", "waitid", "waitpid", "write", "writev",
    // Architecture-specific calls.
    "arch_prctl", "modify_ldt",
];

/// System calls that are allowed only with a given capability.
#[rustfmt::skip]
const ALLOWED_WITH_CAPABILITY: &[(&str, &[&str])] = &[
    ("CAP_DAC_READ_SEARCH", &["open_by_handle_at"]),
    ("CAP_SYS_ADMIN", &[
        "bpf", "clone", "clone3", "fanotify_init", "fsconfig", "fsmount", "fsopen", "fspick", "lookup_dcookie",
        "lsm_get_self_attr", "lsm_list_modules", "lsm_set_self_attr", "mount", "mount_setattr", "move_mount",
        "open_tree", "perf_event_open", "quotactl", "quotactl_fd", "setdomainname", "sethostname", "setns", "syslog",
        "umount", "umount2", "unshare",
    ]),
    ("CAP_SYS_BOOT", &["reboot"]),
    ("CAP_SYS_CHROOT", &["chroot"]),
    ("CAP_SYS_MODULE", &["delete_module", "init_module", "finit_module"]),
    ("CAP_SYS_PACCT", &["acct"]),
    ("CAP_SYS_PTRACE", &["kcmp", "pidfd_getfd", "process_madvise", "process_vm_readv", "process_vm_writev", "ptrace"]),
    ("CAP_SYS_RAWIO", &["iopl", "ioperm"]),
    ("CAP_SYS_TIME", &["settimeofday", "stime", "clock_settime", "clock_settime64"]),
    ("CAP_SYS_TTY_CONFIG", &["vhangup"]),
    ("CAP_SYS_NICE", &["get_mempolicy", "mbind", "set_mempolicy", "set_mempolicy_home_node"]),
    ("CAP_SYSLOG", &["syslog"]),
    ("CAP_BPF", &["bpf"]),
    ("CAP_PERFMON", &["perf_event_open"]),
];

/// Returns the default seccomp profile, in OCI form, for a container with these capabilities.
pub(crate) fn default_profile(capabilities: &BTreeSet<String>) -> Value {
    let mut rules = vec![allow_rule(ALWAYS_ALLOWED)];
    for (capability, calls) in ALLOWED_WITH_CAPABILITY {
        if capabilities.contains(*capability) {
            rules.push(allow_rule(calls));
        }
    }
    for personality in PERSONALITIES {
        rules.push(conditional_allow_rule("personality", &[(0, personality, 0, "SCMP_CMP_EQ")]));
    }
    rules.push(conditional_allow_rule("socket", &[(0, FAMILIES_BELOW, 0, "SCMP_CMP_LT")]));
    for family in FAMILIES {
        rules.push(conditional_allow_rule("socket", &[(0, family, 0, "SCMP_CMP_EQ")]));
    }
    for family in ABSENT_FAMILIES {
        let mut rule = conditional_allow_rule("socket", &[(0, family, 0, "SCMP_CMP_EQ")]);
        rule["action"] = "SCMP_ACT_ERRNO".into();
        rule["errnoRet"] = EAFNOSUPPORT.into();
        rules.push(rule);
    }
    if !capabilities.contains("CAP_SYS_ADMIN") {
        rules.push(conditional_allow_rule("clone", &[(0, CLONE_NAMESPACES, 0, "SCMP_CMP_MASKED_EQ")]));
        // The flags of `clone3` are behind a pointer, which seccomp cannot inspect.
        rules.push(json!({"names": ["clone3"], "action": "SCMP_ACT_ERRNO", "errnoRet": ENOSYS}));
    }
    json!({
        "defaultAction": "SCMP_ACT_ERRNO",
        "defaultErrnoRet": EPERM,
        "architectures": host_architectures(),
        "syscalls": rules,
    })
}

/// Converts a client's seccomp profile (`--security-opt seccomp=<file>`) to OCI form.
///
/// # Errors
/// The profile is not JSON or has no default action.
pub(crate) fn parse_custom_profile(text: &str, capabilities: &BTreeSet<String>) -> skep_model::Result<Value> {
    let bad = |why: &str| skep_model::Error::invalid(format!("Decoding seccomp profile failed: {why}"));
    let profile: Value = serde_json::from_str(text).map_err(|error| bad(&error.to_string()))?;
    let default_action = profile["defaultAction"].as_str().ok_or_else(|| bad("no default action"))?;
    let rules = profile["syscalls"].as_array().map(Vec::as_slice).unwrap_or_default();
    let rules: Vec<Value> = rules.iter().filter_map(|rule| docker_rule_to_oci(rule, capabilities)).collect();
    let mut converted = json!({
        "defaultAction": default_action,
        "architectures": profile_architectures(&profile),
        "syscalls": rules,
    });
    if let Some(number) = profile["defaultErrnoRet"].as_u64() {
        converted["defaultErrnoRet"] = number.into();
    }
    Ok(converted)
}

/// Returns the architectures that a seccomp profile allows. A system call for any other architecture kills the process.
fn profile_architectures(profile: &Value) -> Value {
    let given = |field: &str| profile[field].as_array().filter(|list| !list.is_empty());
    if given("architectures").is_some() {
        return profile["architectures"].clone();
    }
    // Docker's `archMap` lists each architecture with its compatible sub-architectures.
    let own = host_architectures().first().copied().unwrap_or_default();
    match given("archMap").and_then(|map| map.iter().find(|entry| entry["architecture"] == own)) {
        Some(entry) => {
            let others = entry["subArchitectures"].as_array().into_iter().flatten().cloned();
            std::iter::once(own.into()).chain(others).collect()
        }
        None => json!([]),
    }
}

/// Whether the host's kernel version is at least `major.minor`.
fn is_kernel_at_least(wanted: &str) -> bool {
    let numbers =
        |text: &str| -> Vec<u32> { text.split(['.', '-']).map_while(|part| part.parse().ok()).take(2).collect() };
    numbers(&rustix::system::uname().release().to_string_lossy()) >= numbers(wanted)
}

/// Converts a rule of a Docker seccomp profile to OCI form. OCI has no `includes` or `excludes` conditions, so they are
/// evaluated here, and `None` is returned if the rule does not apply to this container.
fn docker_rule_to_oci(rule: &Value, capabilities: &BTreeSet<String>) -> Option<Value> {
    let lists = |condition: &str, field: &str| -> Vec<String> {
        let list = rule[condition][field].as_array().map(Vec::as_slice).unwrap_or_default();
        list.iter().filter_map(Value::as_str).map(str::to_owned).collect()
    };
    let architecture = if cfg!(target_arch = "x86_64") { "amd64" } else { "arm64" };
    let arches = lists("includes", "arches");
    let applies = lists("includes", "caps").iter().all(|name| capabilities.contains(name))
        && !lists("excludes", "caps").iter().any(|name| capabilities.contains(name))
        && (arches.is_empty() || arches.iter().any(|name| name == architecture))
        && !lists("excludes", "arches").iter().any(|name| name == architecture)
        && rule["includes"]["minKernel"].as_str().is_none_or(is_kernel_at_least)
        && !rule["excludes"]["minKernel"].as_str().is_some_and(is_kernel_at_least);
    if !applies {
        return None;
    }
    let names = match rule["name"].as_str() {
        Some(name) if !name.is_empty() => json!([name]),
        _ => rule["names"].clone(),
    };
    let mut converted = json!({"names": names, "action": rule["action"]});
    if let Some(number) = rule["errnoRet"].as_u64() {
        converted["errnoRet"] = number.into();
    }
    let args = rule["args"].as_array().map(Vec::as_slice).unwrap_or_default();
    if !args.is_empty() {
        converted["args"] = args.into();
    }
    Some(converted)
}

fn host_architectures() -> &'static [&'static str] {
    if cfg!(target_arch = "x86_64") {
        &["SCMP_ARCH_X86_64", "SCMP_ARCH_X86", "SCMP_ARCH_X32"]
    } else if cfg!(target_arch = "aarch64") {
        &["SCMP_ARCH_AARCH64", "SCMP_ARCH_ARM"]
    } else {
        &[]
    }
}

fn allow_rule(names: &[&str]) -> Value {
    json!({"names": names, "action": "SCMP_ACT_ALLOW"})
}

/// Returns a seccomp rule that allows the system call `name` if all conditions in `arguments` hold. Each condition is
/// (argument index, value, second value, operator), as in the OCI spec.
fn conditional_allow_rule(name: &str, arguments: &[(u32, u64, u64, &str)]) -> Value {
    let args: Vec<Value> = arguments
        .iter()
        .map(|(index, value, second, operator)| {
            json!({"index": index, "value": value, "valueTwo": second, "op": operator})
        })
        .collect();
    json!({"names": [name], "action": "SCMP_ACT_ALLOW", "args": args})
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allows(profile: &Value, name: &str) -> bool {
        profile["syscalls"].as_array().unwrap().iter().any(|rule| {
            rule["action"] == "SCMP_ACT_ALLOW" && rule["names"].as_array().unwrap().iter().any(|known| known == name)
        })
    }

    #[test]
    fn mounting_needs_its_capability() {
        let plain = default_profile(&BTreeSet::new());
        let strong = default_profile(&BTreeSet::from(["CAP_SYS_ADMIN".to_owned()]));
        assert!(allows(&plain, "read") && !allows(&plain, "mount") && !allows(&plain, "unshare"));
        assert!(allows(&strong, "mount") && allows(&strong, "clone3"));
        assert!(!allows(&plain, "clone3") && allows(&plain, "clone"));
        assert!(!allows(&plain, "keyctl") && !allows(&strong, "kexec_load"));
        // This call takes descriptors from other processes.
        assert!(!allows(&plain, "pidfd_getfd"));
    }

    #[test]
    fn a_profile_says_for_whom_it_is() {
        let converted = |profile: Value| parse_custom_profile(&profile.to_string(), &BTreeSet::new()).unwrap();
        let rule =
            |kernel: &str| json!({"names": ["read"], "action": "SCMP_ACT_ALLOW", "includes": {"minKernel": kernel}});
        let profile = converted(json!({"defaultAction": "SCMP_ACT_ERRNO", "architectures": ["SCMP_ARCH_X86_64"],
            "syscalls": [rule("4.8"), rule("999.0")]}));
        assert_eq!(profile["architectures"], json!(["SCMP_ARCH_X86_64"]));
        assert_eq!(profile["syscalls"].as_array().unwrap().len(), 1);
        let own = host_architectures()[0];
        let map =
            json!([{"architecture": "SCMP_ARCH_S390X"}, {"architecture": own, "subArchitectures": ["SCMP_ARCH_X86"]}]);
        let profile = converted(json!({"defaultAction": "SCMP_ACT_ALLOW", "archMap": map}));
        assert_eq!(profile["architectures"], json!([own, "SCMP_ARCH_X86"]));
    }
}
