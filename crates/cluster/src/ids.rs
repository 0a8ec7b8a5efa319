//! The source of new ids: random on a manager, seeded in the simulation.

/// A source of random bits for ids. Used only when building a command, because applying a command must be
/// deterministic.
pub trait IdSource {
    /// 128 fresh random bits.
    fn next(&mut self) -> u128;

    /// A fresh 25-character id.
    fn swarm_id(&mut self) -> String {
        skep_model::id::swarm_id(self.next())
    }
}
