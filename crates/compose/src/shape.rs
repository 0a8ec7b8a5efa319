//! The terms in which the schema describes a key.

/// The kind of value that a key takes.
#[derive(Clone, Copy)]
pub(crate) enum Shape {
    Any,
    Scalar,
    /// A scalar that means something else than a text.
    Typed(Type),
    /// A text or a list of texts.
    Words,
    List(&'static Shape),
    /// A list of `key=value` or a mapping of scalars.
    Pairs,
    /// A mapping with these keys.
    Table(&'static [Key]),
    /// A mapping whose keys the user chooses.
    Names(&'static Shape),
    /// The first whose kind fits.
    Either(&'static [Shape]),
}

/// The type of a scalar, however it is written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Type {
    Flag,
    Integer,
    Number,
    /// A size: `64m`.
    Bytes,
    /// `1m30s`
    Duration,
    /// A file's mode: `0440`.
    Mode,
}

/// The kinds of deployment that honour a key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Use {
    Both,
    /// Only what runs on one machine without a swarm.
    Local,
    /// The same, and a stack does not even check what stands there, as the stock client.
    Unread,
    Nobody,
}

/// The kind of deployment that a file is read for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Purpose {
    Stack,
    Local,
}

impl Use {
    pub(crate) fn ignored_by(self, purpose: Purpose) -> bool {
        match self {
            Self::Both => false,
            Self::Local | Self::Unread => purpose == Purpose::Stack,
            Self::Nobody => true,
        }
    }
}

pub(crate) struct Key {
    pub(crate) name: &'static str,
    pub(crate) shape: Shape,
    pub(crate) used: Use,
}
