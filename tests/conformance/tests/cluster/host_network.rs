//! The host's own links and firewall rules beside skep's.

use crate::Scenario;

pub(crate) const SCENARIOS: &[Scenario] = &[];
