//! Seccomp filters, compiled once and shared by all containers with the same profile.
//!
//! Caching pays off because libseccomp takes 10 ms to compile Docker's profile, whereas the kernel takes only 1 ms to
//! verify the result.

use crate::syscalls;
use libcontainer::oci_spec::runtime::{
    Arch, LinuxSeccomp, LinuxSeccompAction, LinuxSeccompFilterFlag, LinuxSeccompOperator, LinuxSyscall,
};
use libseccomp::{ScmpAction, ScmpArch, ScmpArgCompare, ScmpCompareOp, ScmpFilterContext, ScmpSyscall};
use skep_model::shim_protocol::SeccompProfile;
use skep_os::{AtomicFile, Durability};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Read, Seek};
use std::path::{Path, PathBuf};

/// The length of the header of a cached seccomp filter file. The header holds the flags to pass to seccomp(2).
const FLAGS_LENGTH: usize = size_of::<u32>();
/// The size in bytes of one BPF instruction (`struct sock_filter` of linux/filter.h): code, two jump offsets and
/// operand.
const INSTRUCTION_LENGTH: usize = 8;
/// Maximum number of instructions in a seccomp filter (`BPF_MAXINSNS` of linux/bpf_common.h).
const INSTRUCTIONS_MAX: usize = 4096;
/// The value of libseccomp's `SCMP_FLTATR_CTL_OPTIMIZE` attribute that arranges the rules as a binary tree.
const OPTIMIZE_AS_TREE: u32 = 2;
/// From this number on, new system calls have the same number on all architectures.
const FIRST_COMMON_CALL: i32 = 424;
/// The end of the range of system call numbers that are the same on all architectures. Higher numbers are
/// architecture-specific or belong to the x32 ABI.
const COMMON_CALLS_END: u32 = 0x1_0000;

/// An error while loading or compiling a seccomp profile.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SeccompFilterError {
    #[error("seccomp profile {path}: {source}")]
    File { path: PathBuf, source: std::io::Error },
    #[error("seccomp profile: {0}")]
    Json(#[from] serde_json::Error),
    #[error("seccomp profile: {0}")]
    Compile(#[from] libseccomp::error::SeccompError),
    #[error("seccomp profile: SCMP_ACT_NOTIFY needs a listener, which is not supported")]
    Notify,
    #[error("seccomp profile: errno {0} does not fit")]
    Errno(u32),
}

/// A compiled seccomp filter, ready to be installed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SeccompFilter {
    flags: u32,
    instructions: Vec<libc::sock_filter>,
}

impl SeccompFilter {
    /// Loads the compiled profile from its cache file. On first use, compiles it from its source and caches it.
    pub(crate) fn load_or_compile(profile: &SeccompProfile) -> Result<Self, SeccompFilterError> {
        if let Some(filter) = std::fs::read(&profile.compiled).ok().and_then(|bytes| Self::decode(&bytes)) {
            return Ok(filter);
        }
        let file = |path: &Path| {
            let path = path.to_owned();
            move |source| SeccompFilterError::File { path, source }
        };
        let source = std::fs::read(&profile.source).map_err(file(&profile.source))?;
        let filter = Self::compile(&serde_json::from_slice(&source)?)?;
        // Several shims may do this at once.
        AtomicFile::new(&profile.compiled)
            .allow_concurrent_writers()
            .mode(0o666)
            .durability(Durability::Volatile)
            .write(&filter.encode())
            .map_err(file(&profile.compiled))?;
        Ok(filter)
    }

    /// Installs the filter for this process and its future children.
    pub(crate) fn install(&self) -> std::io::Result<()> {
        syscalls::install_seccomp_filter(self.flags, &self.instructions)
    }

    fn compile(profile: &LinuxSeccomp) -> Result<Self, SeccompFilterError> {
        let default = to_scmp_action(profile.default_action(), profile.default_errno_ret())?;
        let mut context = ScmpFilterContext::new(default)?;
        // Use a binary tree instead of a list: on installation, the kernel runs the filter once for every system call.
        context.set_ctl_optimize(OPTIMIZE_AS_TREE)?;
        for &arch in profile.architectures().iter().flatten() {
            context.add_arch(to_scmp_arch(arch))?;
        }
        for rule in profile.syscalls().iter().flatten() {
            let action = to_scmp_action(rule.action(), rule.errno_ret())?;
            // libseccomp rejects rules whose action equals the default action.
            if action != default {
                add_rule(&mut context, rule, action)?;
            }
        }
        let flags =
            profile.flags().iter().flatten().map(|&flag| seccomp_flag_bit(flag)).fold(0, |bits, bit| bits | bit);
        let mut instructions = decode_instructions(&export_bpf(&context)?);
        if matches!(default, ScmpAction::Errno(_)) {
            instructions.splice(0..0, build_enosys_stub_filter());
        }
        Ok(Self { flags, instructions })
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = self.flags.to_ne_bytes().to_vec();
        for instruction in &self.instructions {
            bytes.extend(instruction.code.to_ne_bytes());
            bytes.extend([instruction.jt, instruction.jf]);
            bytes.extend(instruction.k.to_ne_bytes());
        }
        bytes
    }

    /// Decodes a cached filter. Returns `None` if the bytes are not valid output of [`Self::encode`].
    fn decode(bytes: &[u8]) -> Option<Self> {
        let (flags, code) = bytes.split_first_chunk::<FLAGS_LENGTH>()?;
        let count = code.len() / INSTRUCTION_LENGTH;
        let whole = code.len().is_multiple_of(INSTRUCTION_LENGTH) && (1..=INSTRUCTIONS_MAX).contains(&count);
        whole.then(|| Self { flags: u32::from_ne_bytes(*flags), instructions: decode_instructions(code) })
    }
}

/// Exports the compiled BPF through a memfd, because libseccomp can only write to a descriptor.
fn export_bpf(context: &ScmpFilterContext) -> Result<Vec<u8>, SeccompFilterError> {
    let memory = |source| SeccompFilterError::File { path: "in memory".into(), source };
    let file = rustix::fs::memfd_create("seccomp", rustix::fs::MemfdFlags::CLOEXEC);
    let mut file = File::from(file.map_err(|errno| memory(errno.into()))?);
    context.export_bpf(&file)?;
    let mut bytes = Vec::new();
    file.rewind().and_then(|()| file.read_to_end(&mut bytes)).map_err(memory)?;
    Ok(bytes)
}

/// Returns BPF instructions that make system calls unknown to libseccomp fail with `ENOSYS`. A profile cannot allow
/// such calls, because libseccomp has no names for them. `ENOSYS` makes C libraries fall back to an older call, whereas
/// they treat any other error as final.
fn build_enosys_stub_filter() -> [libc::sock_filter; 4] {
    let is_known = |number: &i32| ScmpSyscall::from(*number).get_name().is_ok();
    let last = (FIRST_COMMON_CALL..).take_while(is_known).last().unwrap_or(FIRST_COMMON_CALL).unsigned_abs();
    let instruction = |code: u32, jt, jf, k| libc::sock_filter { code: code as u16, jt, jf, k };
    let missing = libc::SECCOMP_RET_ERRNO | libc::ENOSYS.unsigned_abs();
    [
        // The system call number is the first field of `struct seccomp_data`.
        instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0, 0),
        instruction(libc::BPF_JMP | libc::BPF_JGT | libc::BPF_K, 0, 2, last),
        instruction(libc::BPF_JMP | libc::BPF_JGE | libc::BPF_K, 1, 0, COMMON_CALLS_END),
        instruction(libc::BPF_RET | libc::BPF_K, 0, 0, missing),
    ]
}

fn decode_instructions(bytes: &[u8]) -> Vec<libc::sock_filter> {
    let (whole, _) = bytes.as_chunks::<INSTRUCTION_LENGTH>();
    let instruction = |&[c0, c1, jt, jf, k0, k1, k2, k3]: &[u8; INSTRUCTION_LENGTH]| libc::sock_filter {
        code: u16::from_ne_bytes([c0, c1]),
        jt,
        jf,
        k: u32::from_ne_bytes([k0, k1, k2, k3]),
    };
    whole.iter().map(instruction).collect()
}

fn add_rule(
    context: &mut ScmpFilterContext,
    rule: &LinuxSyscall,
    action: ScmpAction,
) -> Result<(), SeccompFilterError> {
    let arguments: Vec<ScmpArgCompare> = rule
        .args()
        .iter()
        .flatten()
        .map(|argument| {
            let index = u32::try_from(argument.index()).unwrap_or(u32::MAX);
            let (operator, operand) =
                to_scmp_comparison(argument.op(), argument.value(), argument.value_two().unwrap_or(0));
            ScmpArgCompare::new(index, operator, operand)
        })
        .collect();
    let indexes: BTreeSet<_> = rule.args().iter().flatten().map(|argument| argument.index()).collect();
    for name in rule.names() {
        // A system call unknown to libseccomp is treated as not existing on this host.
        let Ok(call) = ScmpSyscall::from_name(name) else { continue };
        if arguments.is_empty() {
            context.add_rule(action, call)?;
        } else if indexes.len() == arguments.len() {
            context.add_rule_conditional(action, call, &arguments)?;
        } else {
            // A rule may compare each argument only once, so add one rule per comparison. They are ORed, as in runc.
            for argument in &arguments {
                context.add_rule_conditional(action, call, std::slice::from_ref(argument))?;
            }
        }
    }
    Ok(())
}

fn to_scmp_action(action: LinuxSeccompAction, errno: Option<u32>) -> Result<ScmpAction, SeccompFilterError> {
    let errno = errno.unwrap_or(libc::EPERM.unsigned_abs());
    let errno = u16::try_from(errno).map_err(|_| SeccompFilterError::Errno(errno))?;
    Ok(match action {
        LinuxSeccompAction::ScmpActKill | LinuxSeccompAction::ScmpActKillThread => ScmpAction::KillThread,
        LinuxSeccompAction::ScmpActKillProcess => ScmpAction::KillProcess,
        LinuxSeccompAction::ScmpActTrap => ScmpAction::Trap,
        LinuxSeccompAction::ScmpActErrno => ScmpAction::Errno(errno.into()),
        LinuxSeccompAction::ScmpActTrace => ScmpAction::Trace(errno),
        LinuxSeccompAction::ScmpActAllow => ScmpAction::Allow,
        LinuxSeccompAction::ScmpActLog => ScmpAction::Log,
        LinuxSeccompAction::ScmpActNotify => return Err(SeccompFilterError::Notify),
    })
}

/// Converts an OCI argument comparison to libseccomp's operator and operand. For a masked comparison, OCI gives the
/// mask first and the value second.
fn to_scmp_comparison(operator: LinuxSeccompOperator, first: u64, second: u64) -> (ScmpCompareOp, u64) {
    let operator = match operator {
        LinuxSeccompOperator::ScmpCmpNe => ScmpCompareOp::NotEqual,
        LinuxSeccompOperator::ScmpCmpLt => ScmpCompareOp::Less,
        LinuxSeccompOperator::ScmpCmpLe => ScmpCompareOp::LessOrEqual,
        LinuxSeccompOperator::ScmpCmpEq => ScmpCompareOp::Equal,
        LinuxSeccompOperator::ScmpCmpGe => ScmpCompareOp::GreaterEqual,
        LinuxSeccompOperator::ScmpCmpGt => ScmpCompareOp::Greater,
        LinuxSeccompOperator::ScmpCmpMaskedEq => return (ScmpCompareOp::MaskedEqual(first), second),
    };
    (operator, first)
}

/// Converts an OCI seccomp flag to its `SECCOMP_FILTER_FLAG_*` bit from linux/seccomp.h.
fn seccomp_flag_bit(flag: LinuxSeccompFilterFlag) -> u32 {
    match flag {
        LinuxSeccompFilterFlag::SeccompFilterFlagTsync => 1,
        LinuxSeccompFilterFlag::SeccompFilterFlagLog => 1 << 1,
        LinuxSeccompFilterFlag::SeccompFilterFlagSpecAllow => 1 << 2,
        LinuxSeccompFilterFlag::SeccompFilterFlagWaitKillableRecv => 1 << 5,
    }
}

fn to_scmp_arch(arch: Arch) -> ScmpArch {
    match arch {
        Arch::ScmpArchNative => ScmpArch::Native,
        Arch::ScmpArchX86 => ScmpArch::X86,
        Arch::ScmpArchX86_64 => ScmpArch::X8664,
        Arch::ScmpArchX32 => ScmpArch::X32,
        Arch::ScmpArchArm => ScmpArch::Arm,
        Arch::ScmpArchAarch64 => ScmpArch::Aarch64,
        Arch::ScmpArchMips => ScmpArch::Mips,
        Arch::ScmpArchMips64 => ScmpArch::Mips64,
        Arch::ScmpArchMips64n32 => ScmpArch::Mips64N32,
        Arch::ScmpArchMipsel => ScmpArch::Mipsel,
        Arch::ScmpArchMipsel64 => ScmpArch::Mipsel64,
        Arch::ScmpArchMipsel64n32 => ScmpArch::Mipsel64N32,
        Arch::ScmpArchPpc => ScmpArch::Ppc,
        Arch::ScmpArchPpc64 => ScmpArch::Ppc64,
        Arch::ScmpArchPpc64le => ScmpArch::Ppc64Le,
        Arch::ScmpArchS390 => ScmpArch::S390,
        Arch::ScmpArchS390x => ScmpArch::S390X,
        Arch::ScmpArchRiscv64 => ScmpArch::Riscv64,
        Arch::ScmpArchParisc => ScmpArch::Parisc,
        Arch::ScmpArchParisc64 => ScmpArch::Parisc64,
        Arch::ScmpArchLoongarch64 => ScmpArch::Loongarch64,
        Arch::ScmpArchM68k => ScmpArch::M68k,
        Arch::ScmpArchSh => ScmpArch::Sh,
        Arch::ScmpArchSheb => ScmpArch::Sheb,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn profile(text: &str) -> LinuxSeccomp {
        serde_json::from_str(text).unwrap()
    }

    const SOME: &str = r#"{"defaultAction": "SCMP_ACT_ALLOW", "flags": ["SECCOMP_FILTER_FLAG_LOG"],
        "syscalls": [{"names": ["getcwd", "no_such_call"], "action": "SCMP_ACT_ERRNO", "errnoRet": 7}]}"#;

    #[test]
    fn what_is_written_is_read_again_and_nothing_else_is() {
        let filter = SeccompFilter::compile(&profile(SOME)).unwrap();
        assert_eq!(filter.flags, 2);
        let bytes = filter.encode();
        assert_eq!(SeccompFilter::decode(&bytes), Some(filter));
        for length in 0..bytes.len() {
            if (length - length.min(FLAGS_LENGTH)) % INSTRUCTION_LENGTH != 0 || length <= FLAGS_LENGTH {
                assert_eq!(SeccompFilter::decode(&bytes[..length]), None, "{length} bytes");
            }
        }
    }

    #[test]
    fn a_profile_is_compiled_once() {
        let directory = tempfile::tempdir().unwrap();
        let source = directory.path().join("a.json");
        let compiled = directory.path().join("a.bpf");
        std::fs::write(&source, SOME).unwrap();
        let profile = SeccompProfile { source: source.clone(), compiled };
        let first = SeccompFilter::load_or_compile(&profile).unwrap();
        std::fs::remove_file(source).unwrap();
        assert_eq!(SeccompFilter::load_or_compile(&profile).unwrap(), first);
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[test]
    fn an_installed_filter_decides() {
        let filter = SeccompFilter::compile(&profile(SOME)).unwrap();
        // A filter applies only to the calling thread and its descendants.
        let refused = std::thread::spawn(move || {
            filter.install().unwrap();
            nix::unistd::getcwd()
        });
        assert_eq!(refused.join().unwrap(), Err(nix::Error::E2BIG));
    }

    #[test]
    fn calls_newer_than_the_filter_look_unimplemented_and_refused_ones_do_not() {
        // Allow everything that a thread may need, except `getcwd`.
        let names = (0..FIRST_COMMON_CALL).filter_map(|number| ScmpSyscall::from(number).get_name().ok());
        let allowed: Vec<String> = names.filter(|name| name != "getcwd").collect();
        let text = serde_json::json!({"defaultAction": "SCMP_ACT_ERRNO", "defaultErrnoRet": libc::EPERM,
            "syscalls": [{"names": allowed, "action": "SCMP_ACT_ALLOW"}]});
        let filter = SeccompFilter::compile(&profile(&text.to_string())).unwrap();
        let errors = std::thread::spawn(move || {
            filter.install().unwrap();
            [libc::SYS_getcwd, 60_000].map(syscalls::invoke_syscall_and_get_errno)
        });
        assert_eq!(errors.join().unwrap(), [libc::EPERM, libc::ENOSYS]);
    }

    #[test]
    fn a_listener_is_refused() {
        let listening = r#"{"defaultAction": "SCMP_ACT_ALLOW",
            "syscalls": [{"names": ["getcwd"], "action": "SCMP_ACT_NOTIFY"}]}"#;
        assert!(matches!(SeccompFilter::compile(&profile(listening)), Err(SeccompFilterError::Notify)));
    }
}
