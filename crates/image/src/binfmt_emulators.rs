//! Finds the foreign CPU architectures whose binaries this host can run, because an emulator for them is registered
//! with `binfmt_misc`.

use crate::manifest::canonical_architecture;
use skep_model::image::host_architecture;
use std::path::Path;

/// The directory with one file per registered binary format.
const BINFMT_MISC_DIR: &str = "/proc/sys/fs/binfmt_misc";
/// Offset of the `e_machine` field (the target architecture) in an ELF header.
const E_MACHINE_OFFSET: usize = 18;
const LITTLE_ENDIAN: u8 = 1;
/// Maps ELF header values to architecture names, as (class, byte order, `e_machine`, name). Class 1 is 32-bit and 2 is
/// 64-bit; byte order 1 is little-endian.
const ELF_ARCHITECTURES: [(u8, u8, u16, &str); 10] = [
    (1, 1, 3, "386"),
    (2, 1, 62, "amd64"),
    (1, 1, 40, "arm"),
    (2, 1, 183, "arm64"),
    (2, 1, 243, "riscv64"),
    (2, 2, 22, "s390x"),
    (2, 1, 21, "ppc64le"),
    (2, 1, 258, "loong64"),
    (2, 1, 8, "mips64le"),
    (2, 2, 8, "mips64"),
];

/// Returns the architectures that have an emulator usable inside containers.
#[must_use]
pub fn emulated_architectures() -> Vec<&'static str> {
    let entries = std::fs::read_dir(Path::new(BINFMT_MISC_DIR)).into_iter().flatten().flatten();
    let texts = entries.filter_map(|entry| std::fs::read_to_string(entry.path()).ok());
    let mut found: Vec<_> = texts.filter_map(|text| parse_binfmt_entry(&text)).collect();
    found.sort_unstable();
    found.dedup();
    found
}

/// Whether binaries of this architecture run on this host, natively or emulated.
#[must_use]
pub fn can_run_architecture(architecture: &str) -> bool {
    let architecture = canonical_architecture(architecture);
    let own = host_architecture();
    // 64-bit CPUs run their 32-bit counterparts natively.
    let narrow = matches!((own, architecture), ("amd64", "386") | ("arm64", "arm"));
    architecture.is_empty() || architecture == own || narrow || emulated_architectures().contains(&architecture)
}

/// Returns the CPU architecture that a `binfmt_misc` entry emulates. Returns `None` if the entry is disabled or lacks
/// the `F` flag, without which the emulator does not work inside containers.
fn parse_binfmt_entry(entry: &str) -> Option<&'static str> {
    let value = |name: &str| entry.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    let is_usable = entry.starts_with("enabled") && value("flags:")?.contains('F');
    let magic = hex::decode(value("magic ")?).ok()?;
    let machine: [u8; 2] = magic.get(E_MACHINE_OFFSET..E_MACHINE_OFFSET + 2)?.try_into().ok()?;
    let class = *magic.get(4)?;
    let order = *magic.get(5)?;
    let machine = if order == LITTLE_ENDIAN { u16::from_le_bytes(machine) } else { u16::from_be_bytes(machine) };
    let known =
        ELF_ARCHITECTURES.iter().find(|(bits, bytes, number, _)| (*bits, *bytes, *number) == (class, order, machine));
    known.filter(|_| is_usable).map(|(.., name)| *name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_an_entry_is_for() {
        let check = |state: &str, flags: &str, magic: &str, expect: Option<&str>| {
            let entry =
                format!("{state}\ninterpreter /usr/bin/qemu\nflags: {flags}\noffset 0\nmagic {magic}\nmask ffff\n");
            assert_eq!(parse_binfmt_entry(&entry), expect, "{entry}");
        };
        let arm64 = "7f454c460201010000000000000000000200b700";
        check("enabled", "OCF", arm64, Some("arm64"));
        check("enabled", "F", "7f454c4602020100000000000000000000020016", Some("s390x"));
        check("enabled", "POCF", "7f454c4601010100000000000000000002002800", Some("arm"));
        // The kernel would look for the emulator among the container's files.
        check("enabled", "OC", arm64, None);
        check("disabled", "F", arm64, None);
        check("enabled", "F", "cafebabe", None);
        assert!(can_run_architecture(host_architecture()) && !can_run_architecture("vax"));
    }
}
