//! Ids and outcomes of recent commands, so that a command whose response was lost can be proposed again without being
//! applied twice.

use super::CommandRejection;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// Number of command outcomes remembered. This is enough because a proposer stops retrying long before this many other
/// commands are applied.
const RECENT_COMMANDS_MAX: usize = 1024;

/// The outcomes of recent commands, shared between clones of the store.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct RecentCommands(Arc<CommandOutcomeQueue>);

#[derive(Debug, Clone, Default, PartialEq)]
struct CommandOutcomeQueue {
    /// Command ids, oldest first.
    ids: VecDeque<Arc<str>>,
    outcomes: BTreeMap<Arc<str>, Option<CommandRejection>>,
}

impl RecentCommands {
    /// The earlier outcome of a command with this id, if it is known.
    pub(super) fn find_outcome(&self, id: &str) -> Option<&Option<CommandRejection>> {
        self.0.outcomes.get(id)
    }

    /// Records a command's outcome. Commands without an id are not recorded.
    pub(super) fn record_outcome(&mut self, id: &str, outcome: Option<CommandRejection>) {
        if id.is_empty() {
            return;
        }
        let list = Arc::make_mut(&mut self.0);
        let id: Arc<str> = id.into();
        list.ids.push_back(Arc::clone(&id));
        list.outcomes.insert(id, outcome);
        if list.ids.len() > RECENT_COMMANDS_MAX
            && let Some(oldest) = list.ids.pop_front()
        {
            list.outcomes.remove(&oldest);
        }
    }

    /// Iterates over the ids and outcomes, oldest first, for the snapshot.
    pub(super) fn entries(&self) -> impl Iterator<Item = (&str, &Option<CommandRejection>)> {
        self.0.ids.iter().filter_map(|id| Some((&**id, self.0.outcomes.get(id)?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forgets_the_oldest_beyond_its_limit() {
        let mut recent = RecentCommands::default();
        for number in 0..=RECENT_COMMANDS_MAX {
            recent.record_outcome(&number.to_string(), None);
        }
        assert_eq!(recent.find_outcome("0"), None);
        assert_eq!(recent.find_outcome("1"), Some(&None));
        assert_eq!(recent.entries().count(), RECENT_COMMANDS_MAX);
    }
}
