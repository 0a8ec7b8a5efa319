//! The current addresses of the other Raft members. They are tracked here because openraft keeps a client for a whole
//! leadership term, during which a member's address may change.

use std::collections::BTreeMap;

struct MemberAddress {
    /// The address in the Raft membership.
    recorded: String,
    /// A new address that the member announced directly. It takes precedence over the one in the Raft membership,
    /// because committing the new address may require reaching that member for its vote.
    announced: Option<String>,
}

#[derive(Default)]
pub(super) struct MemberAddresses(BTreeMap<u64, MemberAddress>);

impl MemberAddresses {
    pub(super) fn get(&self, member: u64) -> Option<String> {
        self.0.get(&member).map(|address| address.announced.as_ref().unwrap_or(&address.recorded).clone())
    }

    /// Records a member's address from the Raft membership. An address that the member announced itself is kept, unless
    /// the address in the membership has changed.
    pub(super) fn set_from_membership(&mut self, member: u64, address: &str) {
        if self.0.get(&member).is_none_or(|known| known.recorded != address) {
            self.0.insert(member, MemberAddress { recorded: address.to_owned(), announced: None });
        }
    }

    /// Records an address that a member announced itself.
    pub(super) fn set_announced_address(&mut self, member: u64, address: &str) {
        if let Some(known) = self.0.get_mut(&member) {
            known.announced = Some(address.to_owned());
        }
    }

    /// Forgets an address that a member announced, after a call to that address failed. Calls then use the address in
    /// the Raft membership again, which is needed because a member that moves back there sends no announcement. If the
    /// member has not moved back, it will repeat its announcement.
    pub(super) fn drop_failed_address(&mut self, member: u64, address: &str) {
        if let Some(known) = self.0.get_mut(&member) {
            known.announced.take_if(|announced| announced == address);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_announced_address_holds_until_it_fails_or_another_is_recorded() {
        let mut addresses = MemberAddresses::default();
        addresses.set_from_membership(1, "old");
        addresses.set_announced_address(1, "new");
        // As at each election, and by a call that was on its way.
        addresses.set_from_membership(1, "old");
        addresses.drop_failed_address(1, "old");
        assert_eq!(addresses.get(1).unwrap(), "new");
        addresses.drop_failed_address(1, "new");
        assert_eq!(addresses.get(1).unwrap(), "old");
        addresses.set_announced_address(1, "new");
        addresses.set_from_membership(1, "newer");
        assert_eq!(addresses.get(1).unwrap(), "newer");
    }
}
