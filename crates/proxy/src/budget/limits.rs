//! The resources that clients share, how much of each a machine grants, and what each part of a connection costs.

use std::ops::AddAssign;

pub(crate) const KIB: usize = 1024;
pub(super) const MIB: usize = 1024 * KIB;

/// The memory of a socket and its Tokio task.
pub(super) const SOCKET_BYTES: usize = 3 * KIB;
/// The kernel's memory for a socket with empty queues.
pub(super) const KERNEL_SOCKET_BYTES: usize = 4 * KIB;
/// The state and the initial buffers of each protocol on a connection.
pub(crate) const TLS_BYTES: usize = 10 * KIB;
pub(crate) const HTTP1_BYTES: usize = 18 * KIB;
pub(crate) const HTTP2_BYTES: usize = 64 * KIB;
/// What an HTTP/2 connection keeps for each stream that it has had at the same time.
pub(super) const STREAM_SLOT_BYTES: usize = KIB;
/// The state of a request without its head, or of an upgraded connection.
pub(super) const REQUEST_BYTES: usize = 8 * KIB;
/// What a request that waits for a backend takes beyond that, and what its connection will take.
pub(super) const WAITING_BYTES: usize = 24 * KIB;
/// A header's entries in the tables of a head and of its copies.
pub(super) const HEADER_BYTES: usize = 256;
pub(super) const ENCODER_BYTES: usize = 640 * KIB;
/// A file descriptor counts as this many bytes, so that one measure of growth serves all resources, and requests can
/// share one.
pub(super) const DESCRIPTOR_BYTES: usize = 8 * KIB;

/// The proxy's process may use this part of the machine's memory, and its sockets as much again.
pub(crate) const MEMORY_DIVISOR: usize = 8;
const MEMORY_BYTES_MIN: usize = 16 * MIB;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Resource {
    Memory,
    SocketMemory,
    Descriptors,
}

impl Resource {
    pub(super) const ALL: [Self; 3] = [Self::Memory, Self::SocketMemory, Self::Descriptors];

    pub(super) fn describe_share(self, held: usize, limit: usize) -> String {
        let (unit, name) = match self {
            Self::Memory => (MIB, "MiB for buffers"),
            Self::SocketMemory => (MIB, "MiB for sockets"),
            Self::Descriptors => (DESCRIPTOR_BYTES, "connections"),
        };
        format!("{} of its {} {name}", held.min(limit) / unit, limit / unit)
    }
}

/// An amount of each resource, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Amounts {
    pub(super) memory: usize,
    pub(super) socket_memory: usize,
    pub(super) descriptors: usize,
}

impl Amounts {
    /// Returns the limits for a machine. A quarter of each is left for the program, the allocator's slack, and the
    /// growth between two audits.
    pub(crate) fn limits(machine_bytes: usize, descriptors: usize) -> Self {
        let memory = (machine_bytes / MEMORY_DIVISOR / 4 * 3).max(MEMORY_BYTES_MIN);
        Self { memory, socket_memory: memory, descriptors: descriptors.saturating_mul(DESCRIPTOR_BYTES) / 4 * 3 }
    }

    pub(super) fn of(self, resource: Resource) -> usize {
        match resource {
            Resource::Memory => self.memory,
            Resource::SocketMemory => self.socket_memory,
            Resource::Descriptors => self.descriptors,
        }
    }

    pub(super) fn divided_by(self, parts: usize) -> Self {
        Self {
            memory: self.memory / parts,
            socket_memory: self.socket_memory / parts,
            descriptors: self.descriptors / parts,
        }
    }
}

impl AddAssign for Amounts {
    fn add_assign(&mut self, other: Self) {
        self.memory += other.memory;
        self.socket_memory += other.socket_memory;
        self.descriptors += other.descriptors;
    }
}
