//! The variables of a stack, under `/skep/stacks/NAME/variables`, and what a release records about variables.

use crate::{RedactedString, wire};
use std::collections::{BTreeMap, BTreeSet};

/// The variables of a stack, by name.
pub type Variables = BTreeMap<String, Variable>;

wire! {
    /// A stored variable. No response has its value.
    pub Variable {
        /// The version that the next deploy uses.
        version: u64,
        /// The kept versions whose value is empty, which decides `${NAME:-default}`.
        empty_versions: BTreeSet<u64>,
        /// RFC 3339.
        updated_at: String,
        /// Whether it is a fork's own. It then wins over the client's value, and over any environment entry of its name.
        #[serde(skip_serializing_if = "crate::is_default")]
        overrides: bool,
        /// For such a variable, the places in the fork that still contain the source's value. Only a listing has them.
        #[serde(skip_serializing_if = "crate::is_default")]
        source_value_in: BTreeSet<String>,
    }
}

wire! {
    /// Changes that are made together or not at all. The response has the [`Variables`] as they are afterwards.
    pub VariableChanges {
        set: BTreeMap<String, RedactedString>,
        remove: BTreeSet<String>,
        revert: BTreeMap<String, VariableRevert>,
        dry_run: bool,
    }
}

wire! {
    /// Makes the version `To` current if `From` still is. 0 stands for no value.
    pub VariableRevert {
        from: u64,
        to: u64,
    }
}

wire! {
    /// Where the environments of a release came from.
    pub VariableSources {
        /// The files that were read instead of `.env`, relative to the project's directory if they are in it.
        env_files: Vec<String>,
        /// The variables that the files name, and whose values came from the client's environment or env files.
        #[serde(skip_serializing_if = "BTreeSet::is_empty")]
        local_names: BTreeSet<String>,
        /// By service key.
        services: BTreeMap<String, EnvSources>,
    }
}

wire! {
    /// How the compose file defines the environment of one service.
    pub EnvSources {
        /// The entries that a stored variable fills, or would fill if it were set.
        env_templates: BTreeMap<String, EnvTemplate>,
        /// The entries whose value is written out in the file.
        literals: BTreeSet<String>,
    }
}

wire! {
    /// An environment value before its interpolation.
    pub EnvTemplate {
        /// Missing for an entry that is only a name.
        text: Option<RedactedString>,
        /// The values that the client had for variables in the text.
        local: BTreeMap<String, RedactedString>,
    }
}
