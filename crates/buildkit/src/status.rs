//! Status messages of gRPC builds, kept so that a client that asks late still gets them.

use crate::proto::control::StatusResponse;
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;

/// Builds that are known at a time.
const BUILDS_MAX: usize = 1024;
/// Limit on finished builds whose status nobody has read to the end.
const UNHEARD_MAX: usize = 32;
/// Messages kept of one build; later ones are told only to those who listen already.
const MESSAGES_MAX: usize = 200_000;

/// One build's messages.
#[derive(Debug, Default)]
pub(crate) struct Told {
    messages: Mutex<Vec<Arc<StatusResponse>>>,
    /// How many there are, and whether the build is over.
    state: watch::Sender<(usize, bool)>,
}

impl Told {
    pub(crate) fn push(&self, message: StatusResponse) {
        let count = {
            let mut messages = self.messages();
            if messages.len() >= MESSAGES_MAX {
                return;
            }
            messages.push(Arc::new(message));
            messages.len()
        };
        self.state.send_modify(|state| state.0 = count);
    }

    /// The messages from a number on, once there are any; `None` after the last.
    pub(crate) async fn next(&self, from: usize) -> Option<Vec<Arc<StatusResponse>>> {
        let mut state = self.state.subscribe();
        let (count, _) = *state.wait_for(|(count, is_over)| *count > from || *is_over).await.ok()?;
        if count <= from {
            return None;
        }
        self.messages().get(from..).map(<[_]>::to_vec)
    }

    fn messages(&self) -> MutexGuard<'_, Vec<Arc<StatusResponse>>> {
        self.messages.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// All builds, by the name that their clients gave them. A client asks for a build and for what
/// is told of it at the same time, and either may come first, even after a short build is over.
#[derive(Debug, Default)]
pub(crate) struct Board(Mutex<Builds>);

#[derive(Debug, Default)]
struct Builds {
    by_name: HashMap<String, Arc<Told>>,
    /// Names of those that are over, the oldest first; some may have been heard since.
    over: VecDeque<String>,
}

impl Board {
    /// The build of that name, for whoever listens: it may be about to begin, or be over.
    pub(crate) fn entry(&self, name: &str) -> Option<Arc<Told>> {
        let mut builds = self.lock();
        let builds = &mut builds.by_name;
        if !builds.contains_key(name) && builds.len() >= BUILDS_MAX {
            // Those that nobody builds or listens to any more.
            builds.retain(|_, told| Arc::strong_count(told) > 1);
            if builds.len() >= BUILDS_MAX {
                return None;
            }
        }
        Some(Arc::clone(builds.entry(name.to_owned()).or_default()))
    }

    /// The build of that name begins.
    pub(crate) fn begin(&self, name: &str) -> Option<Arc<Told>> {
        let is_over = |told: &Arc<Told>| told.state.borrow().1;
        if self.lock().by_name.get(name).is_some_and(is_over) {
            self.forget(name);
        }
        self.entry(name)
    }

    /// The build is over. It is kept for whoever has not asked for it yet.
    pub(crate) fn finish(&self, name: &str) {
        let mut builds = self.lock();
        let Some(told) = builds.by_name.get(name) else { return };
        told.state.send_modify(|state| state.1 = true);
        builds.over.push_back(name.to_owned());
        if builds.over.len() > UNHEARD_MAX
            && let Some(oldest) = builds.over.pop_front()
        {
            builds.by_name.remove(&oldest);
        }
    }

    /// Somebody has heard the build to its end.
    pub(crate) fn forget(&self, name: &str) {
        let mut builds = self.lock();
        builds.by_name.remove(name);
        builds.over.retain(|over| over != name);
    }

    fn lock(&self) -> MutexGuard<'_, Builds> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn who_comes_late_hears_all_and_the_end() {
        let board = Board::default();
        let told = board.begin("a").unwrap();
        told.push(StatusResponse::default());
        told.push(StatusResponse::default());
        assert_eq!(told.next(0).await.map(|messages| messages.len()), Some(2));
        board.finish("a");
        let told = board.entry("a").unwrap();
        assert_eq!(told.next(1).await.map(|messages| messages.len()), Some(1));
        assert!(told.next(2).await.is_none());
    }

    #[test]
    fn a_build_is_kept_until_it_is_heard_or_many_others_were_not() {
        let board = Board::default();
        let known = |name: &str| board.lock().by_name.contains_key(name);
        for number in 0..=UNHEARD_MAX {
            board.begin(&number.to_string()).unwrap();
            board.finish(&number.to_string());
        }
        assert!(!known("0") && known("1"));
        board.forget("1");
        assert!(!known("1"));
        // The same name again is another build.
        let again = board.begin("2").unwrap();
        assert!(!again.state.borrow().1);
        assert_eq!(board.lock().over.len(), UNHEARD_MAX - 2);
    }
}
