//! `swarm unlock`: unlocks a locked manager with its key.

use super::preconditions::{not_in_swarm_error, not_manager_error, not_ready_error};
use super::{MembershipController, MembershipState};
use crate::swarm_settings::SwarmSettings;
use skep_identity::{IdentityError, UnlockKey};
use skep_model::{Error, Result};

impl MembershipController {
    /// Unlocks the manager with the swarm's unlock key, then starts the agent and manager, which were waiting for it.
    pub(crate) async fn unlock_manager(&self, key: &str) -> Result<()> {
        let settings = match self.state() {
            MembershipState::Locked(settings) => settings,
            MembershipState::Outside => return Err(not_in_swarm_error()),
            MembershipState::Participant(participant) if !participant.is_manager() => return Err(not_manager_error()),
            MembershipState::Participant(_) => return Err(Error::conflict("swarm is not locked")),
            MembershipState::Pending | MembershipState::Broken(_) => return Err(not_ready_error()),
        };
        let key: UnlockKey = key.parse()?;
        let refused = |error: IdentityError| match error {
            IdentityError::WrongUnlockKey => {
                Error::unauthenticated("swarm could not be unlocked: invalid key provided")
            }
            other => Error::from(other),
        };
        self.vault.unlock(&key).map_err(refused)?;
        self.set_state(MembershipState::Pending);
        let taken_up = self.resume_agent_and_manager(SwarmSettings::clone(&settings)).await;
        match taken_up {
            Ok(state) => {
                self.set_state(state);
                Ok(())
            }
            Err(error) => {
                self.set_state(MembershipState::Broken(error.message.clone()));
                Err(error.context("swarm component could not be started"))
            }
        }
    }
}
