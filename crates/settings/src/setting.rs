//! The columns of the table.

/// The beginning of every label of skep.
pub const PREFIX: &str = "skep.";
const PER_ROUTE_PREFIX: &str = "skep.https-";

/// The settings of one subject.
#[derive(Debug)]
pub struct Section {
    pub title: &'static str,
    /// The page of the manual that explains them, relative to `docs/reference/`.
    pub page: Option<&'static str>,
    pub settings: &'static [Setting],
}

/// One setting of a service. An empty label is the same as none.
#[derive(Debug)]
pub struct Setting {
    /// The label's key.
    pub label: &'static str,
    pub value_type: ValueType,
    /// The value that is parsed if the label is missing.
    pub default: Option<&'static str>,
    /// The description in `--help` and in the manual.
    pub help: &'static str,
    pub flag: Flag,
    /// Whether the setting's [name](Self::name) is a key of `x-skep` in a compose file.
    pub is_in_x_skep: bool,
    /// The label without which this one has no effect, and gets a warning.
    pub needs: Option<&'static str>,
    pub level: Level,
    pub access: Access,
    /// Whether the value may hold a password, and is hidden from those who may only read.
    pub is_confidential: bool,
    /// Whether the setting describes the container, so that the job of `stack run` inherits it.
    pub describes_container: bool,
}

/// What a setting's value is. Its parser checks the exact notation and range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ValueType {
    Text,
    /// One of a few words.
    Choice,
    /// `true` or `false`.
    Switch,
    Number,
    Size,
    Duration,
    /// A cron pattern.
    Schedule,
    /// Values with commas between them. The flag is repeatable.
    List,
    /// HTTP headers, one per line, because their values may have commas. The flag is repeatable.
    Headers,
    /// The name of a secret, which must exist and cannot be removed while it is named.
    Secret,
    /// The name of a config.
    Config,
    /// `http://SERVICE:PORT/PATH`.
    ServiceUrl,
}

/// The flag of `service create` and `service update` that sets the label.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flag {
    /// The flag has the setting's [name](Setting::name).
    SameName,
    Named(&'static str),
    None,
}

/// The feature level, as major and minor version, that every node must have before a service may use a setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Level {
    /// None beyond that of the label which the setting [needs](Setting::needs).
    Any,
    /// Required once the label is set. A setting of routes counts only if the service has routes.
    WhenSet(u16, u16),
    /// Required only if the values turn the feature on, which `skep_cluster::version_compatibility` must decide.
    WhenOn(u16, u16),
}

/// Who may set or change a setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    Administrator,
    /// Also an identity with the role `deploy`. An object that the value names must belong to one of its stacks.
    Deploy,
}

impl Setting {
    /// The columns that an entry leaves out. Limited identities may use a setting only if its entry says so.
    pub(crate) const BASE: Self = Self {
        label: "",
        value_type: ValueType::Text,
        default: None,
        help: "",
        flag: Flag::SameName,
        is_in_x_skep: true,
        needs: None,
        level: Level::Any,
        access: Access::Administrator,
        is_confidential: false,
        describes_container: false,
    };

    /// Returns the label without `skep.`.
    pub fn name(&self) -> &'static str {
        &self.label[PREFIX.len()..]
    }

    /// Returns the flag without its dashes.
    pub fn flag_name(&self) -> Option<&'static str> {
        match self.flag {
            Flag::SameName => Some(self.name()),
            Flag::Named(name) => Some(name),
            Flag::None => None,
        }
    }

    /// Whether this is a setting of HTTPS routes, which `@PLACE` after the label limits to some of them.
    pub fn is_per_route(&self) -> bool {
        self.label.starts_with(PER_ROUTE_PREFIX)
    }
}

impl ValueType {
    /// Returns what joins several values in one label, or `None` if the type is no list.
    pub fn separator(self) -> Option<&'static str> {
        match self {
            Self::List => Some(","),
            Self::Headers => Some("\n"),
            _ => None,
        }
    }
}

impl Level {
    /// Returns the major and minor version.
    pub fn version(self) -> Option<(u16, u16)> {
        match self {
            Self::Any => None,
            Self::WhenSet(major, minor) | Self::WhenOn(major, minor) => Some((major, minor)),
        }
    }
}
