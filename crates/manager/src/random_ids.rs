//! Fresh ids from the system's random source.

use skep_cluster::id_source::IdSource;

/// The manager's id source.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RandomIdSource;

impl IdSource for RandomIdSource {
    fn next_u128(&mut self) -> u128 {
        rand::random()
    }
}
