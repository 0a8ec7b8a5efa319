//! Types that describe the keys of the compose schema.

/// The kind of value that a key takes.
#[derive(Clone, Copy)]
pub(crate) enum ValueShape {
    Any,
    Scalar,
    /// A scalar of a type other than string.
    Typed(ScalarType),
    /// A string or a list of strings.
    Words,
    List(&'static ValueShape),
    /// A list of `key=value` or a mapping of scalars.
    Pairs,
    /// A mapping with a fixed set of keys.
    Table(&'static [ComposeKeyDefinition]),
    /// A mapping with user-defined keys.
    Names(&'static ValueShape),
    /// A value that can have any of these shapes. It is validated against the first one that matches its YAML type
    /// (scalar, list or mapping).
    Either(&'static [ValueShape]),
}

/// The schema type of a scalar, regardless of how it is written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ScalarType {
    Flag,
    Integer,
    Number,
    /// A size in bytes, such as `64m`.
    Bytes,
    /// A duration, such as `1m30s`.
    Duration,
    /// A file mode, such as `0440`.
    Mode,
}

/// Whether a compose file key is supported in swarm stacks, in single-host projects, or not at all.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ComposeKeySupport {
    Both,
    /// The key is supported only by projects that run on one host without a swarm.
    Local,
    /// The key is supported only by `skep compose` on a single host. A swarm stack ignores it without even validating
    /// its value, as the Docker CLI does.
    Unread,
    Unsupported,
}

/// Whether a compose file is loaded for a swarm stack or for containers on a single host.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DeploymentTarget {
    Stack,
    /// A stack whose files mean what they do under Compose. Its keys are judged by [`crate::key_fates`].
    ComposeStack,
    Local,
}

impl ComposeKeySupport {
    pub(crate) fn is_ignored_by(self, purpose: DeploymentTarget) -> bool {
        match self {
            Self::Both => false,
            Self::Local | Self::Unread => purpose == DeploymentTarget::Stack,
            Self::Unsupported => purpose != DeploymentTarget::ComposeStack,
        }
    }
}

pub(crate) struct ComposeKeyDefinition {
    pub(crate) name: &'static str,
    pub(crate) shape: ValueShape,
    pub(crate) used: ComposeKeySupport,
}
