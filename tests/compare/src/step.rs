//! Cases and their steps. A step is written as one line:
//!
//! | line | does |
//! |---|---|
//! | `POST /path?query BODY` | a request; `v41 POST ...` sends it at API 1.41 |
//! | `stream GET /path` | the same for a response that may not end |
//! | `upgrade POST /path BODY` | the same with the header `Upgrade` only, which is what Go's own client sends |
//! | `run NAME JSON` | creates and starts a container of the image `base`; `create` only creates it |
//! | `exec NAME SCRIPT` | runs a shell script in a container |
//! | `probe NAME` | reads what `probe.sh` has printed in a container |
//! | `tasks NAME` | gives a service without replicas one, and waits until its tasks are in their desired state |
//! | `await /path#/pointer JSON` | polls until that part of the response has the value |
//!
//! A body is JSON, `@base` (the root file system of `base`), `@files {"NAME": "CONTENT"}` (a tar archive), or
//! `@previous` (the previous response). `${/path#/pointer}` is replaced by a part of that path's response,
//! `${created}` by the id that was last returned, and `${start}` and `${now}` by times.

use anyhow::{Context, Result, bail};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The newest minor version of the API that Docker 28 serves.
pub(crate) const NEWEST: u32 = 51;

#[derive(Clone, Default)]
pub(crate) struct Case {
    pub(crate) name: String,
    pub(crate) swarm: SwarmUse,
    pub(crate) steps: Vec<Step>,
    pub(crate) is_generated: bool,
    pub(crate) is_random: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum SwarmUse {
    /// The case starts outside a swarm, and may create one.
    #[default]
    None,
    /// The case runs on a manager, and leaves the swarm's and the node's settings alone.
    Shared,
    /// The case runs on the manager of a new swarm.
    Own,
}

#[derive(Clone)]
pub(crate) struct Step {
    /// What the step tries, such as `ContainerList limit zero at 1.41`.
    pub(crate) topic: String,
    pub(crate) text: String,
    pub(crate) version: u32,
    pub(crate) action: Action,
}

#[derive(Clone)]
pub(crate) enum Action {
    Request(Request),
    Exec { container: String, script: String },
    Probe { container: String },
    Tasks { service: String },
    Await { lookup: String, value: Value },
}

#[derive(Clone)]
pub(crate) struct Request {
    pub(crate) method: String,
    /// The path and the query, not yet percent-encoded.
    pub(crate) target: String,
    pub(crate) body: String,
    pub(crate) mode: Mode,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Plain,
    Stream,
    Upgrade,
}

impl Case {
    /// Appends the steps of `lines`.
    pub(crate) fn push(&mut self, topic: &str, lines: &[String]) -> Result<()> {
        for line in lines.iter().flat_map(|line| expand_shorthand(line)) {
            let line = line.with_context(|| topic.to_owned())?;
            self.steps.push(Step::parse(topic, &line).with_context(|| format!("{topic}: {line}"))?);
        }
        Ok(())
    }
}

fn expand_shorthand(line: &str) -> Vec<Result<String>> {
    let (verb, rest) = split_word(line);
    let (name, settings) = split_word(rest);
    let create = || {
        let mut body = json!({ "Image": "base" });
        if !settings.is_empty() {
            merge(&mut body, &serde_json::from_str(settings).with_context(|| line.to_owned())?);
        }
        Ok(format!("POST /containers/create?name={name} {body}"))
    };
    match verb {
        "create" => vec![create()],
        "run" => vec![create(), Ok(format!("POST /containers/{name}/start"))],
        _ => vec![Ok(line.to_owned())],
    }
}

impl Step {
    fn parse(topic: &str, text: &str) -> Result<Self> {
        let (first, after_first) = split_word(text);
        let prefixed = first.strip_prefix('v').and_then(|minor| minor.parse().ok());
        let line = if prefixed.is_some() { after_first } else { text };
        let (verb, rest) = split_word(line);
        let (name, more) = split_word(rest);
        let action = match verb {
            "exec" => Action::Exec { container: name.into(), script: more.into() },
            "probe" => Action::Probe { container: name.into() },
            "tasks" => Action::Tasks { service: name.into() },
            "await" => Action::Await { lookup: name.into(), value: serde_json::from_str(more)? },
            "stream" => Action::Request(Request::parse(rest, Mode::Stream)?),
            "upgrade" => Action::Request(Request::parse(rest, Mode::Upgrade)?),
            _ => Action::Request(Request::parse(line, Mode::Plain)?),
        };
        if let Action::Request(request) = &action {
            crate::harmless::require_harmless(&request.target, &request.body)?;
        }
        Ok(Self { topic: topic.into(), text: text.into(), version: prefixed.unwrap_or(NEWEST), action })
    }

    /// Whether the step can change the engine's state.
    pub(crate) fn is_write(&self) -> bool {
        matches!(&self.action, Action::Request(request) if !matches!(request.method.as_str(), "GET" | "HEAD"))
    }
}

impl Request {
    fn parse(line: &str, mode: Mode) -> Result<Self> {
        let (method, rest) = split_word(line);
        let (target, body) = split_word(rest);
        if !["GET", "HEAD", "POST", "PUT", "DELETE"].contains(&method) || !target.starts_with('/') {
            bail!("not a step");
        }
        Ok(Self { method: method.into(), target: target.into(), body: body.into(), mode })
    }
}

fn split_word(text: &str) -> (&str, &str) {
    text.split_once(' ').unwrap_or((text, ""))
}

/// Merges objects recursively. Any other value of `patch` replaces the present one.
pub(crate) fn merge(value: &mut Value, patch: &Value) {
    match (value, patch) {
        (Value::Object(fields), Value::Object(changes)) => {
            for (name, change) in changes {
                merge(fields.entry(name).or_insert(Value::Null), change);
            }
        }
        (value, patch) => *value = patch.clone(),
    }
}
