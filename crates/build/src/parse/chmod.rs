//! Parses `--chmod`: an octal mode (`0644`) or a symbolic one as in chmod(1) (`u=rwX,go=rX`, `+x`). Pure.

use std::fmt;

const PERMISSIONS_MAX: u32 = 0o7777;
const SET_USER: u32 = 0o4000;
const SET_GROUP: u32 = 0o2000;
const STICKY: u32 = 0o1000;

/// A change of a file's permission bits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Chmod {
    Bits(u32),
    Changes { text: String, changes: Vec<SymbolicModeChange> },
}

/// One symbolic mode change, such as `go=rX`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SymbolicModeChange {
    /// Mask of the permission bits selected by `u`, `g`, `o` or `a`.
    whom: u32,
    operator: char,
    permissions: String,
}

impl Chmod {
    /// Parses an octal or symbolic mode.
    ///
    /// # Errors
    /// The text is not a valid mode in either notation.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        if let Some(bits) = u32::from_str_radix(text, 8).ok().filter(|bits| *bits <= PERMISSIONS_MAX) {
            return Ok(Self::Bits(bits));
        }
        let changes = text.split(',').map(parse_symbolic_clause).collect::<Option<Vec<_>>>();
        let changes = changes.filter(|_| !text.starts_with(|c: char| c.is_ascii_digit())).ok_or_else(|| {
            format!(
                "invalid chmod parameter: '{text}'. it should be octal string and between 0 and 07777, or like u=rwX,go=rX"
            )
        })?;
        Ok(Self::Changes { text: text.to_owned(), changes: changes.concat() })
    }

    /// Returns the new mode of a file whose current mode is `bits`.
    pub(crate) fn apply(&self, bits: u32, is_directory: bool) -> u32 {
        match self {
            Self::Bits(wanted) => *wanted,
            Self::Changes { changes, .. } => changes.iter().fold(bits, |bits, change| change.apply(bits, is_directory)),
        }
    }
}

impl fmt::Display for Chmod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bits(bits) => write!(f, "{bits:o}"),
            Self::Changes { text, .. } => f.write_str(text),
        }
    }
}

/// Parses one comma-separated clause of a symbolic mode. For example, `u+r-w` yields the two changes `u+r` and `u-w`.
fn parse_symbolic_clause(clause: &str) -> Option<Vec<SymbolicModeChange>> {
    let is_operator = |c: char| "+-=".contains(c);
    let start = clause.find(is_operator)?;
    let (whom, mut rest) = clause.split_at(start);
    let mut bits = if whom.is_empty() { 0o7777 } else { 0 };
    for who in whom.chars() {
        bits |= match who {
            'u' => 0o700 | SET_USER,
            'g' => 0o070 | SET_GROUP,
            'o' => 0o007 | STICKY,
            'a' => 0o7777,
            _ => return None,
        };
    }
    let mut changes = Vec::new();
    while let Some(operator) = rest.chars().next() {
        let end = rest[1..].find(is_operator).map_or(rest.len(), |end| end + 1);
        let permissions = rest[1..end].to_owned();
        let is_copy = permissions.len() == 1 && "ugo".contains(&permissions);
        if !is_copy && !permissions.chars().all(|c| "rwxXst".contains(c)) {
            return None;
        }
        changes.push(SymbolicModeChange { whom: bits, operator, permissions });
        rest = &rest[end..];
    }
    Some(changes)
}

impl SymbolicModeChange {
    fn apply(&self, bits: u32, is_directory: bool) -> u32 {
        let may_execute = is_directory || bits & 0o111 != 0;
        let all = |one: u32| one | one << 3 | one << 6;
        let named = self.permissions.chars().fold(0, |named, permission| {
            named
                | match permission {
                    'r' => 0o444,
                    'w' => 0o222,
                    'x' => 0o111,
                    'X' if may_execute => 0o111,
                    's' => SET_USER | SET_GROUP,
                    't' => STICKY,
                    'u' => all(bits >> 6 & 7),
                    'g' => all(bits >> 3 & 7),
                    'o' => all(bits & 7),
                    _ => 0,
                }
        }) & self.whom;
        match self.operator {
            '+' => bits | named,
            '-' => bits & !named,
            // As in chmod(1), a directory keeps special bits that are not named.
            _ if is_directory => bits & !(self.whom & 0o777) | named,
            _ => bits & !self.whom | named,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bits_become_what_chmod_makes_of_them() {
        let check = |text: &str, bits: u32, is_directory: bool, expect: u32| {
            let actual = Chmod::parse(text).unwrap().apply(bits, is_directory);
            assert_eq!(actual, expect, "{text} on {bits:o}: {actual:o}");
        };
        check("0644", 0o777, false, 0o644);
        check("4755", 0, false, 0o4755);
        check("+x", 0o644, false, 0o755);
        check("u+x", 0o644, false, 0o744);
        check("a-w", 0o666, false, 0o444);
        check("u=rwX,go=rX", 0o600, false, 0o644);
        check("u=rwX,go=rX", 0o700, false, 0o755);
        check("u=rwX,go=rX", 0o600, true, 0o755);
        check("g=u,o=", 0o755, false, 0o770);
        check("u+s,+t", 0o755, false, 0o5755);
        check("u+r-w", 0o200, false, 0o400);
        check("=r", 0o2755, true, 0o2444);
    }

    #[test]
    fn what_is_neither_is_refused() {
        for text in ["", "8", "99999", "x", "z+x", "u+q", "u+x,", "644x"] {
            assert!(Chmod::parse(text).unwrap_err().contains("invalid chmod parameter"), "{text}");
        }
        assert_eq!(Chmod::parse("u=rwX").unwrap().to_string(), "u=rwX");
        assert_eq!(Chmod::parse("0755").unwrap().to_string(), "755");
    }
}
