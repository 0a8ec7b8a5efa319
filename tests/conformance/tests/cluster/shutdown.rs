//! A node whose host shuts down.

use crate::Scenario;

pub(crate) const SCENARIOS: &[Scenario] = &[];
