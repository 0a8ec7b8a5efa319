//! Parses `RUN --mount=...`. Pure.

use super::key_value_pairs::split_csv;

/// A parsed `RUN --mount` option.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RunMount {
    pub(crate) kind: RunMountKind,
    /// The mount point, absolute or relative to the working directory. Empty uses the mount type's default.
    pub(crate) target: String,
    /// The source path, relative to the context or to the root of `from`.
    pub(crate) source: String,
    /// The stage or image that provides the source.
    pub(crate) from: Option<String>,
    /// The ID of the cache, secret or SSH agent. Empty uses the mount type's default.
    pub(crate) id: String,
    /// The name of the environment variable that receives the secret. If this is set and `target` is not, the secret is
    /// not mounted as a file.
    pub(crate) env: String,
    pub(crate) read_only: bool,
    /// Whether the step fails if the client does not provide the requested secret or SSH agent.
    pub(crate) required: bool,
    /// Size of a tmpfs in bytes; 0 means half of the host's memory.
    pub(crate) size: u64,
    pub(crate) sharing: CacheSharing,
    /// Permission bits; `None` uses the mount type's default.
    pub(crate) mode: Option<u32>,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum RunMountKind {
    #[default]
    Bind,
    Cache,
    Tmpfs,
    Secret,
    Ssh,
}

/// How concurrent steps share a cache mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum CacheSharing {
    #[default]
    Shared,
    /// Each concurrent step gets its own instance.
    Private,
    /// Steps use the cache one at a time.
    Locked,
}

/// A callback that expands the variables in the value of a mount option.
pub(crate) type ExpandVariablesFn<'a> = &'a dyn Fn(&str) -> Result<String, String>;

impl RunMount {
    /// Parses `type=cache,target=/x,...` and expands its variables.
    ///
    /// # Errors
    /// A key or value is invalid. The message matches BuildKit's where there is one.
    pub(crate) fn parse(text: &str, expand: ExpandVariablesFn<'_>) -> Result<Self, String> {
        let mut pairs = Vec::new();
        for field in split_csv(text)? {
            let (key, value) = match field.split_once('=') {
                Some((key, value)) => (key.trim().to_ascii_lowercase(), Some(value.to_owned())),
                None => (field.trim().to_ascii_lowercase(), None),
            };
            pairs.push((key, value));
        }
        let kind = parse_mount_kind(&pairs)?;
        let mut mount = Self {
            kind,
            target: String::new(),
            source: String::new(),
            from: None,
            id: String::new(),
            env: String::new(),
            // Bind mounts are read-only by default; writes to one are discarded.
            read_only: kind == RunMountKind::Bind,
            required: false,
            size: 0,
            sharing: CacheSharing::default(),
            mode: None,
            uid: 0,
            gid: 0,
        };
        for (key, value) in &pairs {
            mount.set_option(key, value.as_deref(), expand)?;
        }
        mount.validate()
    }

    /// Parses a mount without expanding variables, for early validation.
    pub(crate) fn parse_unexpanded(text: &str) -> Result<Self, String> {
        Self::parse(text, &|value| Ok(value.to_owned()))
    }

    fn set_option(&mut self, key: &str, value: Option<&str>, expand: ExpandVariablesFn<'_>) -> Result<(), String> {
        use RunMountKind::{Bind, Cache, Secret, Ssh, Tmpfs};
        let kind = self.kind;
        let fits = match key {
            "type" => return Ok(()),
            "target" | "dst" | "destination" => true,
            "source" | "src" | "from" => matches!(kind, Bind | Cache),
            "readonly" | "ro" | "readwrite" | "rw" => matches!(kind, Bind | Cache),
            "id" => matches!(kind, Cache | Secret | Ssh),
            "required" => matches!(kind, Secret | Ssh),
            "size" => kind == Tmpfs,
            "sharing" => kind == Cache,
            "mode" | "uid" | "gid" => matches!(kind, Cache | Secret | Ssh),
            "env" => kind == Secret,
            _ => return Err(format!("unexpected key '{key}' for mount type '{}'", kind.name())),
        };
        if !fits {
            return Err(format!("unexpected key '{key}' for mount type '{}'", kind.name()));
        }
        if matches!(key, "readonly" | "ro" | "readwrite" | "rw" | "required") {
            let value = value.map(expand).transpose()?;
            let on = parse_bool_option(key, value.as_deref())?;
            match key {
                "required" => self.required = on,
                "readonly" | "ro" => self.read_only = on,
                _ => self.read_only = !on,
            }
            return Ok(());
        }
        let value = value.ok_or_else(|| format!("invalid field '{key}' must be a key=value pair"))?;
        if key == "from" {
            if value.contains('$') {
                return Err(format!("'{value}' from a mount: variables are not expanded there; use a stage's alias"));
            }
            self.from = Some(value.to_owned());
            return Ok(());
        }
        let value = expand(value)?;
        // Values with variables are validated again after expansion.
        let is_open = value.contains('$');
        let bad = |what: &str| format!("invalid value {value} for {what}");
        match key {
            "target" | "dst" | "destination" => self.target = value,
            "source" | "src" => self.source = value,
            "id" => self.id = value,
            "env" => self.env = value,
            _ if is_open => {}
            "size" => self.size = parse_size(&value).ok_or_else(|| bad("size"))?,
            "sharing" => {
                self.sharing = match value.to_ascii_lowercase().as_str() {
                    "shared" => CacheSharing::Shared,
                    "private" => CacheSharing::Private,
                    "locked" => CacheSharing::Locked,
                    _ => return Err(format!("unsupported sharing value {value}")),
                }
            }
            "mode" => {
                self.mode =
                    Some(u32::from_str_radix(&value, 8).ok().filter(|m| *m <= 0o7777).ok_or_else(|| bad("mode"))?)
            }
            "uid" => self.uid = parse_uid_or_gid(&value).ok_or_else(|| bad("uid"))?,
            _ => self.gid = parse_uid_or_gid(&value).ok_or_else(|| bad("gid"))?,
        }
        Ok(())
    }

    fn validate(self) -> Result<Self, String> {
        use RunMountKind::{Bind, Cache, Secret, Tmpfs};
        if self.target.is_empty() && matches!(self.kind, Bind | Cache | Tmpfs) {
            return Err("target is required".to_owned());
        }
        if self.kind == Secret && self.id.is_empty() && self.target.is_empty() && self.env.is_empty() {
            return Err("secret mount requires an id or a target".to_owned());
        }
        Ok(self)
    }
}

impl RunMountKind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Bind => "bind",
            Self::Cache => "cache",
            Self::Tmpfs => "tmpfs",
            Self::Secret => "secret",
            Self::Ssh => "ssh",
        }
    }
}

fn parse_mount_kind(pairs: &[(String, Option<String>)]) -> Result<RunMountKind, String> {
    let Some((_, value)) = pairs.iter().find(|(key, _)| key == "type") else { return Ok(RunMountKind::Bind) };
    match value.as_deref().unwrap_or_default().to_ascii_lowercase().as_str() {
        "bind" => Ok(RunMountKind::Bind),
        "cache" => Ok(RunMountKind::Cache),
        "tmpfs" => Ok(RunMountKind::Tmpfs),
        "secret" => Ok(RunMountKind::Secret),
        "ssh" => Ok(RunMountKind::Ssh),
        other => Err(format!("unsupported mount type {other:?}")),
    }
}

fn parse_bool_option(key: &str, value: Option<&str>) -> Result<bool, String> {
    match value {
        None | Some("" | "1" | "t" | "T" | "true" | "TRUE" | "True") => Ok(true),
        Some("0" | "f" | "F" | "false" | "FALSE" | "False") => Ok(false),
        Some(value) if value.contains('$') => Ok(false),
        Some(value) => Err(format!("invalid value for {key}: {value}")),
    }
}

/// Parses a size such as `64m`, `1g`, `512k` or `100`, with an optional `b` suffix.
fn parse_size(text: &str) -> Option<u64> {
    skep_units::size::parse(text).map(i64::unsigned_abs)
}

/// Parses a user or group ID. Rejects `u32::MAX`, which chown(2) treats as "leave unchanged".
fn parse_uid_or_gid(text: &str) -> Option<u32> {
    text.parse().ok().filter(|id| *id != u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn parse(text: &str) -> Result<RunMount, String> {
        RunMount::parse_unexpanded(text)
    }

    #[test]
    fn every_kind_has_its_keys() {
        let bind = parse("target=/x,source=sub,from=stage,rw").unwrap();
        assert_eq!((bind.kind, bind.from.as_deref(), bind.read_only), (RunMountKind::Bind, Some("stage"), false));
        assert!(parse("type=bind,target=x").unwrap().read_only);
        let cache = parse("type=cache,id=go,dst=/c,sharing=locked,mode=0700,uid=5,gid=6,ro=false").unwrap();
        assert_eq!((cache.sharing, cache.mode, cache.uid, cache.gid), (CacheSharing::Locked, Some(0o700), 5, 6));
        assert_eq!(parse("type=tmpfs,target=/t,size=64m").unwrap().size, 64 << 20);
        let secret = parse("type=secret,id=a,required=true").unwrap();
        assert!(secret.required && secret.target.is_empty());
        assert_eq!(parse("type=ssh").unwrap().kind, RunMountKind::Ssh);
        assert_eq!(parse("\"type=cache\",\"target=/a,b\"").unwrap().target, "/a,b");
    }

    #[test]
    fn what_makes_no_sense_is_said() {
        for (text, expect) in [
            ("type=nope,target=/x", "unsupported mount type \"nope\""),
            ("type=cache", "target is required"),
            ("type=secret", "secret mount requires an id or a target"),
            ("type=tmpfs,target=/x,from=y", "unexpected key 'from' for mount type 'tmpfs'"),
            ("type=cache,target=/x,sharing=maybe", "unsupported sharing value maybe"),
            ("type=cache,target=/x,mode=9", "invalid value 9 for mode"),
            ("type=cache,target", "invalid field 'target' must be a key=value pair"),
            ("type=bind,target=/x,from=$A", "variables are not expanded"),
            ("type=ssh,required=maybe", "invalid value for required: maybe"),
            ("type=cache,target=/x,env=A", "unexpected key 'env' for mount type 'cache'"),
            ("\"target=/x", "quote"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(expect), "{text}: {error}");
        }
    }

    #[test]
    fn variables_are_expanded_when_they_are_known() {
        assert!(parse("type=cache,target=$T,mode=$M").is_ok());
        let expand = |text: &str| Ok(text.replace("$T", "/t").replace("$M", "99"));
        assert!(RunMount::parse("type=cache,target=$T,mode=$M", &expand).unwrap_err().contains("mode"));
        assert_eq!(RunMount::parse("type=cache,target=$T", &expand).unwrap().target, "/t");
    }

    proptest! {
        #[test]
        fn no_text_panics(text in "(type=(cache|bind|ssh|secret|tmpfs),)?[a-z=,\"$0-9/]{0,40}|.{0,40}") {
            let _ = parse(&text);
        }
    }
}
