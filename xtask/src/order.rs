//! `cargo xtask order`: finds the functions that run when the daemon or a container starts, and has the linker place
//! them together.
//!
//! The kernel maps 64 KiB of a binary around each page that is touched. If scattered, these functions make most of the
//! code resident, and each costs every shim a page fault.

use crate::bench::network::lab;
use crate::images;
use crate::sh::{cmd, output, root, run, say, target};
use anyhow::{Context, Result, bail, ensure};
use nix::sys::ptrace::{self, Options};
use nix::sys::signal::Signal;
use nix::sys::stat::Mode;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{Pid, mkfifo};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

const SCRIPT: &str = "crates/daemon/startup.ld";
const HEAD: &str = "/* Functions of the start, in the order of their first call. Written by `cargo xtask order`. */";
/// x86's `int3`.
const BREAKPOINT: u8 = 0xcc;
/// Number of characters kept of a symbol name. The rest rarely distinguishes functions.
const NAME_LENGTH_MAX: usize = 100;
/// The traced workload script, which starts with an idle daemon. `$1` is the binary with breakpoints, `$2` a directory,
/// `$3` the client.
const WORK: &str = r#"read -r _ <"$2/go"; exec >"$2/log" 2>&1
"$1" daemon &
curl -sS --retry 60 --retry-delay 1 --retry-all-errors --unix-socket /run/skep/skep.sock engine/version engine/_ping
"$3" run --rm busybox true
"$3" run -d --name box busybox sleep 1000
"$3" exec box true
"$3" rm -f box"#;

/// Function names by address, each with the original byte that its breakpoint replaced.
type Functions = BTreeMap<u64, (String, u8)>;

/// Regenerates the linker script. `built` is a release build with symbols; if it is `None`, one is built.
pub(crate) fn write(built: Option<&Path>) -> Result<()> {
    let own = target().join("release/skep");
    if built.is_none() {
        say("building skep (release, with symbols)");
        let build = ["rustc", "--release", "--locked", "--package", "skep-daemon", "--bin", "skep"];
        run(cmd("cargo", build).args(["--", "-Cstrip=none"]))?;
    }
    let program = built.unwrap_or(&own).canonicalize()?;
    let lab = lab(&program, 1)?;
    let node = lab.node(1);
    node.ok(&["import", &images::busybox_tar()?.to_string_lossy(), "busybox"])?;
    node.stop_daemon()?;

    say("watching a daemon, a container and an exec");
    let (folder, copy) = (node.scratch(), node.scratch().join("skep"));
    let functions = set_breakpoints(&program, &copy)?;
    mkfifo(&folder.join("go"), Mode::S_IRWXU)?;
    let words =
        ["sh", "-ec", WORK, "sh", &copy.to_string_lossy(), &folder.to_string_lossy(), &program.to_string_lossy()]
            .map(str::to_owned);
    let work = Pid::from_raw(node.spawn_beside_daemon(&words.each_ref().map(String::as_str))?.id().try_into()?);
    // Trace on a thread without children, so that it does not wait for the lab's processes.
    let called = std::thread::scope(|scope| scope.spawn(|| trace(work, &folder.join("go"), &functions)).join());
    let called = called.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    let called = called.with_context(|| fs::read_to_string(folder.join("log")).unwrap_or_default())?;
    say(&format!("{SCRIPT}: {} of {} functions", called.len(), functions.len()));
    Ok(fs::write(root().join(SCRIPT), script(called.iter().map(|address| functions[address].0.as_str())))?)
}

/// Copies a binary and sets a breakpoint at the start of each Rust function in the copy.
fn set_breakpoints(program: &Path, copy: &Path) -> Result<Functions> {
    let sections = output(cmd("objdump", ["--section-headers"]).arg(program))?;
    let mut starts = Vec::new();
    // Number, name, size, address, load address, offset.
    for words in sections.lines().map(|line| line.split_whitespace().collect::<Vec<_>>()) {
        if let [_, name, _, address, _, offset, _] = words[..]
            && name.starts_with(".text")
        {
            starts.push((u64::from_str_radix(address, 16)?, u64::from_str_radix(offset, 16)?));
        }
    }
    let (mut bytes, mut functions) = (fs::read(program)?, Functions::new());
    for line in output(cmd("nm", ["--defined-only"]).arg(program))?.lines() {
        let [address, "t" | "T", name] = line.split(' ').collect::<Vec<_>>()[..] else { continue };
        let address = u64::from_str_radix(address, 16)?;
        if name.starts_with("_ZN") || name.starts_with("_R") {
            let (start, offset) = starts.iter().rfind(|(start, _)| *start <= address).context("no section of code")?;
            let first = &mut bytes[usize::try_from(address - start + offset)?];
            functions.entry(address).or_insert_with(|| (name.to_owned(), std::mem::replace(first, BREAKPOINT)));
        }
    }
    ensure!(!functions.is_empty(), "{} has no symbols", program.display());
    fs::copy(program, copy)?;
    fs::write(copy, bytes)?;
    Ok(functions)
}

/// Releases `work` and traces it until it exits. Returns the functions that it and its descendants called, in order of
/// first call.
fn trace(work: Pid, go: &Path, functions: &Functions) -> Result<Vec<u64>> {
    ptrace::seize(work, Options::PTRACE_O_TRACECLONE | Options::PTRACE_O_TRACEFORK | Options::PTRACE_O_TRACEVFORK)?;
    fs::write(go, "\n")?;
    let (mut called, mut seen) = (Vec::new(), BTreeSet::new());
    loop {
        let (thread, signal) = match waitpid(None, Some(WaitPidFlag::__WALL | WaitPidFlag::__WNOTHREAD))? {
            WaitStatus::Exited(ended, 0) if ended == work => return Ok(called),
            ended @ (WaitStatus::Exited(..) | WaitStatus::Signaled(..)) if ended.pid() == Some(work) => {
                bail!("the work failed: {ended:?}")
            }
            WaitStatus::Stopped(thread, Signal::SIGTRAP) => {
                called.extend(remove_breakpoint(thread, functions).filter(|address| seen.insert(*address)));
                (thread, None)
            }
            WaitStatus::Stopped(thread, signal) => (thread, Some(signal)),
            WaitStatus::PtraceEvent(thread, ..) => (thread, None),
            _ => continue,
        };
        // The thread's process may have exited meanwhile.
        let _ = ptrace::cont(thread, signal);
    }
}

/// Removes the breakpoint at which a thread stopped and rewinds the thread to it. Returns the function's address, or
/// `None` if the thread is gone.
fn remove_breakpoint(thread: Pid, functions: &Functions) -> Option<u64> {
    let mut registers = ptrace::getregs(thread).ok()?;
    registers.rip -= 1;
    let (_, first) = functions.get(&registers.rip)?;
    File::options()
        .write(true)
        .open(format!("/proc/{thread}/mem"))
        .ok()?
        .write_all_at(&[*first], registers.rip)
        .ok()?;
    ptrace::setregs(thread, registers).ok().map(|()| registers.rip)
}

fn script<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let mut seen = BTreeSet::new();
    let lines = names.map(pattern).filter(|pattern| seen.insert(pattern.clone()));
    let lines: String = lines.flat_map(|pattern| ["*(.text.".into(), pattern, "*)\n".into()]).collect();
    // A wildcard before the name would find cold functions too, but costs the linker minutes.
    format!("{HEAD}\nSECTIONS {{ .text.startup : {{\n{lines} *(.text.unlikely.*)\n}} }} INSERT BEFORE .text;\n")
}

/// Returns the start of a mangled name without its hashes, which differ from build to build.
fn pattern(name: &str) -> String {
    let mut pattern = match name.rsplit_once("17h") {
        Some((path, _)) if name.starts_with("_ZN") => format!("{path}17h"),
        // The newer mangling has a hash before the name of each crate: `Cs…_`.
        _ => {
            let mut parts = name.split("Cs");
            let start = parts.next().unwrap_or_default().to_owned();
            parts.fold(start, |start, part| start + "Cs*" + part.find('_').map_or("", |end| &part[end..]))
        }
    };
    pattern.truncate(NAME_LENGTH_MAX);
    pattern
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_names_each_function_once_and_without_hashes() {
        let names = [
            "_ZN5tokio4task4poll17h0123456789abcdefE",
            "_RNvNtCsjrHSEGnQ3l9_3std2fs4read",
            "_ZN5tokio4task4poll17hfedcba9876543210E.llvm.12",
        ];
        let script = script(names.into_iter());
        let lines: Vec<&str> = script.lines().filter(|line| line.starts_with('*')).collect();
        assert_eq!(lines, ["*(.text._ZN5tokio4task4poll17h*)", "*(.text._RNvNtCs*_3std2fs4read*)"]);
    }
}
