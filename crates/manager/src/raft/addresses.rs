//! Where the other members are called. openraft keeps a client for as long as it leads, longer than a member
//! may keep its address.

use std::collections::BTreeMap;

struct Address {
    /// In the membership.
    recorded: String,
    /// By the member itself. Recording it may take that member's own vote, so it counts before.
    announced: Option<String>,
}

#[derive(Default)]
pub(super) struct Addresses(BTreeMap<u64, Address>);

impl Addresses {
    pub(super) fn get(&self, member: u64) -> Option<String> {
        self.0.get(&member).map(|address| address.announced.as_ref().unwrap_or(&address.recorded).clone())
    }

    /// Notes what the membership says; only news replace what a member announced.
    pub(super) fn record(&mut self, member: u64, address: &str) {
        if self.0.get(&member).is_none_or(|known| known.recorded != address) {
            self.0.insert(member, Address { recorded: address.to_owned(), announced: None });
        }
    }

    /// Notes what a member says of itself.
    pub(super) fn announce(&mut self, member: u64, address: &str) {
        if let Some(known) = self.0.get_mut(&member) {
            known.announced = Some(address.to_owned());
        }
    }

    /// Drops an announced address at which the member cannot be called. One that is back at its recorded
    /// address has nothing to announce; any other repeats it.
    pub(super) fn fail(&mut self, member: u64, address: &str) {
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
        let mut addresses = Addresses::default();
        addresses.record(1, "old");
        addresses.announce(1, "new");
        // As at each election, and by a call that was on its way.
        addresses.record(1, "old");
        addresses.fail(1, "old");
        assert_eq!(addresses.get(1).unwrap(), "new");
        addresses.fail(1, "new");
        assert_eq!(addresses.get(1).unwrap(), "old");
        addresses.announce(1, "new");
        addresses.record(1, "newer");
        assert_eq!(addresses.get(1).unwrap(), "newer");
    }
}
