//! The source of new ids: random on a manager, seeded in the simulation.

/// A source of random bits for ids. Used only when building a command, because applying a command must be
/// deterministic.
pub trait IdSource {
    /// 128 fresh random bits.
    fn next_u128(&mut self) -> u128;

    /// A fresh 25-character id.
    fn next_object_id(&mut self) -> String {
        skep_model::id::format_swarm_object_id(self.next_u128())
    }
}
