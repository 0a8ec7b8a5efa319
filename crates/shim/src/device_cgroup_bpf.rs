//! Device access control on cgroup v2, where the kernel runs a BPF program attached to the cgroup on each open and
//! mknod. On cgroup v1, libcontainer writes the device controller's files instead.

use crate::syscalls;
use libcontainer::oci_spec::runtime::{LinuxDeviceCgroup, LinuxDeviceType, Spec};
use std::fs::File;
use std::path::Path;

/// The kernel's bit for mknod(2) access to a device (`BPF_DEVCG_ACC_MKNOD`).
const ACCESS_MKNOD: i32 = 1;
const ACCESS_READ: i32 = 2;
const ACCESS_WRITE: i32 = 4;
const ACCESS_ALL: i32 = ACCESS_MKNOD | ACCESS_READ | ACCESS_WRITE;
const KIND_BLOCK: i32 = 1;
const KIND_CHARACTER: i32 = 2;

/// The BPF opcode that loads a 32-bit word from memory into a register.
const LOAD_WORD: u8 = 0x61;
const MOVE_REGISTER: u8 = 0xbc;
const MOVE: u8 = 0xb4;
const AND: u8 = 0x54;
const SHIFT_RIGHT: u8 = 0x74;
const JUMP_IF_NOT_EQUAL: u8 = 0x55;
const EXIT: u8 = 0x95;

/// The BPF register that holds the program's return value.
const RETURN_VALUE: u8 = 0;
const REQUEST: u8 = 1;
const KIND: u8 = 2;
const ACCESS: u8 = 3;
const MAJOR: u8 = 4;
const MINOR: u8 = 5;
const SCRATCH: u8 = 6;

/// Restricts the cgroup `dir` to the devices that the spec allows.
///
/// # Errors
/// A rule cannot be expressed, or the kernel rejects the program.
pub(crate) fn restrict_device_access(dir: &Path, spec: &Spec) -> std::io::Result<()> {
    let resources = spec.linux().as_ref().and_then(|linux| linux.resources().as_ref());
    let rules = resources.and_then(|resources| resources.devices().as_deref()).unwrap_or_default();
    let Some(program) = compile_device_rules(rules)? else { return Ok(()) };
    let bytes: Vec<u8> = program.into_iter().flat_map(BpfInstruction::to_bytes).collect();
    syscalls::attach_device_bpf_program(&File::open(dir)?, &bytes)
}

/// A BPF instruction (`struct bpf_insn`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct BpfInstruction {
    code: u8,
    target: u8,
    source: u8,
    offset: i16,
    value: i32,
}

impl BpfInstruction {
    fn new(code: u8, target: u8, source: u8, offset: i16, value: i32) -> Self {
        Self { code, target, source, offset, value }
    }

    fn to_bytes(self) -> [u8; 8] {
        let [offset_0, offset_1] = self.offset.to_ne_bytes();
        let [value_0, value_1, value_2, value_3] = self.value.to_ne_bytes();
        // On little-endian CPUs the first bit field is the low nibble.
        let registers = if cfg!(target_endian = "little") {
            self.source << 4 | self.target
        } else {
            self.target << 4 | self.source
        };
        [self.code, registers, offset_0, offset_1, value_0, value_1, value_2, value_3]
    }
}

/// Compiles device rules to BPF. The last matching rule wins, so rules are checked in reverse order. Returns `None` if
/// all devices are allowed.
fn compile_device_rules(rules: &[LinuxDeviceCgroup]) -> std::io::Result<Option<Vec<BpfInstruction>>> {
    let mut program = vec![
        BpfInstruction::new(LOAD_WORD, KIND, REQUEST, 0, 0),
        BpfInstruction::new(MOVE_REGISTER, ACCESS, KIND, 0, 0),
        BpfInstruction::new(AND, KIND, 0, 0, 0xffff),
        BpfInstruction::new(SHIFT_RIGHT, ACCESS, 0, 0, 16),
        BpfInstruction::new(LOAD_WORD, MAJOR, REQUEST, 4, 0),
        BpfInstruction::new(LOAD_WORD, MINOR, REQUEST, 8, 0),
    ];
    for (index, rule) in rules.iter().rev().enumerate() {
        let conditions = rule_conditions(rule)?;
        let is_last = conditions.is_empty();
        if is_last && rule.allow() && index == 0 {
            return Ok(None);
        }
        program.extend(compile_device_rule(conditions, rule.allow()));
        if is_last {
            // The kernel rejects programs with unreachable code.
            return Ok(Some(program));
        }
    }
    let nothing_said = rules.is_empty();
    program.extend(allow_or_deny_instructions(nothing_said));
    Ok((!nothing_said).then_some(program))
}

/// Returns the BPF instructions for one device rule. They return the rule's verdict (`allow`) if all `conditions` hold,
/// and otherwise jump to the next rule.
fn compile_device_rule(conditions: Vec<DeviceRuleCondition>, allow: bool) -> Vec<BpfInstruction> {
    let return_verdict = allow_or_deny_instructions(allow);
    let mut rest: usize =
        conditions.iter().map(DeviceRuleCondition::instruction_count).sum::<usize>() + return_verdict.len();
    let mut block = Vec::with_capacity(rest);
    for condition in conditions {
        rest -= condition.instruction_count();
        // A rule has at most six instructions.
        let over = i16::try_from(rest).unwrap_or(i16::MAX);
        block.extend(condition.into_instructions(over));
    }
    block.extend(return_verdict);
    block
}

fn allow_or_deny_instructions(allow: bool) -> [BpfInstruction; 2] {
    [BpfInstruction::new(MOVE, RETURN_VALUE, 0, 0, i32::from(allow)), BpfInstruction::new(EXIT, 0, 0, 0, 0)]
}

/// A condition under which a device rule matches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DeviceRuleCondition {
    Equals {
        register: u8,
        value: i32,
    },
    /// Matches a device access that involves none of the access types (read, write, mknod) in this mask.
    NoneOf(i32),
}

impl DeviceRuleCondition {
    fn instruction_count(&self) -> usize {
        match self {
            Self::Equals { .. } => 1,
            Self::NoneOf(_) => 3,
        }
    }

    fn into_instructions(self, over: i16) -> Vec<BpfInstruction> {
        match self {
            Self::Equals { register, value } => {
                vec![BpfInstruction::new(JUMP_IF_NOT_EQUAL, register, 0, over, value)]
            }
            Self::NoneOf(mask) => vec![
                BpfInstruction::new(MOVE_REGISTER, SCRATCH, ACCESS, 0, 0),
                BpfInstruction::new(AND, SCRATCH, 0, 0, mask),
                BpfInstruction::new(JUMP_IF_NOT_EQUAL, SCRATCH, 0, over, 0),
            ],
        }
    }
}

fn rule_conditions(rule: &LinuxDeviceCgroup) -> std::io::Result<Vec<DeviceRuleCondition>> {
    let mut conditions = Vec::new();
    match rule.typ() {
        None | Some(LinuxDeviceType::A) => {}
        Some(LinuxDeviceType::B) => conditions.push(DeviceRuleCondition::Equals { register: KIND, value: KIND_BLOCK }),
        Some(LinuxDeviceType::C | LinuxDeviceType::U) => {
            conditions.push(DeviceRuleCondition::Equals { register: KIND, value: KIND_CHARACTER });
        }
        Some(LinuxDeviceType::P) => return Err(invalid_rule_error("a FIFO is not a device")),
    }
    let access = parse_access_mask(rule.access().as_deref())?;
    if access != ACCESS_ALL {
        if !rule.allow() {
            return Err(invalid_rule_error("a device can only be denied altogether"));
        }
        conditions.push(DeviceRuleCondition::NoneOf(ACCESS_ALL & !access));
    }
    for (register, number) in [(MAJOR, rule.major()), (MINOR, rule.minor())] {
        // As in OCI, a negative number is a wildcard.
        if let Some(number) = number.filter(|number| *number >= 0) {
            let value = i32::try_from(number).map_err(|_| invalid_rule_error("a device's number is too large"))?;
            conditions.push(DeviceRuleCondition::Equals { register, value });
        }
    }
    Ok(conditions)
}

/// Parses an access string such as `rwm` into a mask. A missing or empty string means all access types.
fn parse_access_mask(text: Option<&str>) -> std::io::Result<i32> {
    let Some(text) = text.filter(|text| !text.is_empty()) else { return Ok(ACCESS_ALL) };
    text.chars().try_fold(0, |access, letter| match letter {
        'm' => Ok(access | ACCESS_MKNOD),
        'r' => Ok(access | ACCESS_READ),
        'w' => Ok(access | ACCESS_WRITE),
        _ => Err(invalid_rule_error("unknown device access mode")),
    })
}

fn invalid_rule_error(why: &str) -> std::io::Error {
    std::io::Error::new(std::io::ErrorKind::InvalidInput, why.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn rules(list: Value) -> Vec<LinuxDeviceCgroup> {
        serde_json::from_value(list).unwrap()
    }

    /// Runs the program as the kernel would.
    fn allows(rules: &[LinuxDeviceCgroup], kind: i32, access: i32, major: i64, minor: i64) -> bool {
        let Some(program) = compile_device_rules(rules).unwrap() else { return true };
        let mut registers = [0_i64; 7];
        let mut at = 0_usize;
        loop {
            let i = program[at];
            at += 1;
            let target = usize::from(i.target);
            let value = i64::from(i.value);
            match i.code {
                LOAD_WORD => registers[target] = [i64::from(access << 16 | kind), major, minor][i.offset as usize / 4],
                MOVE_REGISTER => registers[target] = registers[usize::from(i.source)],
                MOVE => registers[target] = value,
                AND => registers[target] &= value,
                SHIFT_RIGHT => registers[target] >>= value,
                JUMP_IF_NOT_EQUAL if registers[target] != value => at += usize::try_from(i.offset).unwrap(),
                JUMP_IF_NOT_EQUAL => {}
                EXIT => return registers[0] != 0,
                other => panic!("opcode {other:x}"),
            }
        }
    }

    #[test]
    fn the_last_rule_that_fits_decides() {
        let rules = rules(json!([
            {"allow": false, "access": "rwm"},
            {"allow": true, "type": "c", "access": "m"},
            {"allow": true, "type": "c", "major": 1, "minor": 3, "access": "rwm"},
            {"allow": true, "type": "c", "major": 136, "access": "rw"},
            {"allow": false, "type": "c", "major": 136, "minor": 9, "access": "rwm"},
        ]));
        let check = |kind, access, major, minor, expect| {
            assert_eq!(allows(&rules, kind, access, major, minor), expect, "{kind} {access} {major}:{minor}");
        };
        check(KIND_CHARACTER, ACCESS_READ | ACCESS_WRITE, 1, 3, true);
        check(KIND_CHARACTER, ACCESS_READ, 1, 4, false);
        check(KIND_CHARACTER, ACCESS_MKNOD, 1, 4, true);
        check(KIND_CHARACTER, ACCESS_MKNOD | ACCESS_READ, 1, 4, false);
        check(KIND_BLOCK, ACCESS_MKNOD, 8, 0, false);
        check(KIND_BLOCK, ACCESS_READ, 1, 3, false);
        check(KIND_CHARACTER, ACCESS_WRITE, 136, 5, true);
        check(KIND_CHARACTER, ACCESS_WRITE, 136, 9, false);
    }

    #[test]
    fn everything_allowed_needs_no_program_and_everything_denied_a_short_one() {
        assert_eq!(compile_device_rules(&rules(json!([]))).unwrap(), None);
        assert_eq!(compile_device_rules(&rules(json!([{"allow": true, "access": "rwm"}]))).unwrap(), None);
        let denied = rules(json!([{"allow": true, "type": "c"}, {"allow": false}]));
        assert!(!allows(&denied, KIND_CHARACTER, ACCESS_READ, 1, 3));
        assert_eq!(compile_device_rules(&denied).unwrap().unwrap().len(), 8);
        let only = rules(json!([{"allow": true, "type": "c", "major": 1}]));
        assert!(!allows(&only, KIND_BLOCK, ACCESS_READ, 1, 0));
    }

    #[test]
    fn what_cannot_be_expressed_is_refused() {
        for bad in [
            json!([{"allow": true, "access": "x"}]),
            json!([{"allow": false, "access": "r"}]),
            json!([{"allow": true, "major": 1_i64 << 40}]),
        ] {
            assert!(compile_device_rules(&rules(bad)).is_err());
        }
    }
}
