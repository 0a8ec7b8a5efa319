//! Each "no" of `docs/security.md`.

use crate::Scenario;

pub(crate) const SCENARIOS: &[Scenario] = &[];
