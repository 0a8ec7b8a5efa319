//! Feature levels: the first two numbers of skep's version.

use crate::stored::Stored;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Major and minor version. Versions of one level store and send the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Level(pub u16, pub u16);

impl Level {
    /// The first release, which tells no level.
    pub const FIRST: Self = Self(0, 1);
    /// This program's.
    pub const OWN: Self = Self(0, 4);
    /// The first whose nodes report their images and volumes, and whose managers read `skep.*` labels of services.
    pub const INVENTORIES: Self = Self(0, 3);
    /// Nodes tell the copies of a volume apart, and check them before a task starts.
    pub const VOLUME_COPIES: Self = Self(0, 4);
    /// The oldest that this program shares a swarm with.
    pub const OLDEST_PEER: Self = Self::FIRST;

    /// Reads `0.2`, `0.2.1`, or an engine's `28.2.2+skep-0.2.1`.
    pub fn parse(version: &str) -> Option<Self> {
        let mut numbers = version.rsplit("+skep-").next()?.split('.').map(str::parse);
        Some(Self(numbers.next()?.ok()?, numbers.next()?.ok()?))
    }
}

impl Default for Level {
    fn default() -> Self {
        Self::FIRST
    }
}

impl Stored for Level {}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_own_level_is_that_of_the_version() {
        assert_eq!(Level::parse(concat!("28.2.2+skep-", env!("CARGO_PKG_VERSION"))), Some(Level::OWN));
        assert!(Level::parse("0.10.0-rc.1") > Level::parse("0.9"));
        assert_eq!(Level::parse(""), None);
    }
}
