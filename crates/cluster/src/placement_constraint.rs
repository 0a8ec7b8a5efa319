//! Placement constraints: `node.labels.disk == ssd`.

use skep_model::node::{Node, Platform};
use skep_model::service::{Placement, TaskSpec};
use std::fmt;

const NODE_LABELS: &str = "node.labels.";
const ENGINE_LABELS: &str = "engine.labels.";
const LABEL_PREFIXES: [&str; 2] = [NODE_LABELS, ENGINE_LABELS];

/// A parsed placement constraint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Constraint {
    key: String,
    equal: bool,
    value: String,
}

/// Parses all constraint expressions of a placement.
///
/// # Errors
/// An expression is malformed. The message is Docker's.
pub(crate) fn parse_constraints(expressions: &[String]) -> Result<Vec<Constraint>, String> {
    expressions.iter().map(|expression| parse_constraint(expression)).collect()
}

/// Whether a node satisfies all constraints of a placement. A malformed one matches nothing.
pub fn node_satisfies_placement(placement: &Placement, node: &Node) -> bool {
    parse_constraints(&placement.constraints).is_ok_and(|constraints| node_satisfies_constraints(&constraints, node))
}

/// Whether a placement has constraints, and at most one of the swarm's nodes satisfies them.
pub fn is_constrained_to_one_node(store: &crate::Store, placement: &Placement) -> bool {
    !placement.constraints.is_empty()
        && store.nodes().filter(|node| node_satisfies_placement(placement, node)).count() <= 1
}

pub(crate) fn node_satisfies_constraints(constraints: &[Constraint], node: &Node) -> bool {
    constraints.iter().all(|constraint| constraint.matches_node(node))
}

/// Returns the platforms on which a task can run: those of its placement, or else that of the build to which it is
/// pinned.
pub(crate) fn required_platforms(spec: &TaskSpec) -> Vec<Platform> {
    match spec.container.image_pin.as_ref().filter(|pin| !pin.architecture.is_empty()) {
        Some(pin) if spec.placement.platforms.is_empty() => {
            vec![Platform { architecture: pin.architecture.clone(), os: "linux".into(), ..Platform::default() }]
        }
        _ => spec.placement.platforms.clone(),
    }
}

/// Whether a node matches one of the platforms. An empty list matches any node.
pub(crate) fn platform_matches(platforms: &[Platform], node: &Node) -> bool {
    let own = &node.description.platform;
    platforms.is_empty()
        || platforms.iter().any(|wanted| {
            let architecture = normalise_architecture(&wanted.architecture);
            (architecture.is_empty() || architecture == normalise_architecture(&own.architecture))
                && (wanted.os.is_empty() || wanted.os.eq_ignore_ascii_case(&own.os))
        })
}

fn parse_constraint(expression: &str) -> Result<Constraint, String> {
    // The first operator splits; a value may contain more of them only as plain text.
    let equal = expression.find("==").map(|at| (at, true));
    let unequal = expression.find("!=").map(|at| (at, false));
    let operator = [equal, unequal].into_iter().flatten().min();
    let Some((at, equal)) = operator else {
        return Err("constraint expected one operator from ==, !=".into());
    };
    let key = expression[..at].trim();
    let value = expression[at + 2..].trim();
    if !is_valid_constraint_key(key) {
        return Err(format!("key '{key}' is invalid"));
    }
    if value.is_empty() || !value.chars().all(is_valid_value_char) {
        return Err(format!("value '{value}' is invalid"));
    }
    Ok(Constraint { key: key.to_owned(), equal, value: value.to_owned() })
}

fn is_valid_constraint_key(key: &str) -> bool {
    let starts = key.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');
    starts && key.len() > 1 && key.chars().all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c))
}

fn is_valid_value_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c.is_whitespace() || ":-_.*()?+[]\\^$|/@,=".contains(c)
}

impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}{}", self.key, if self.equal { "==" } else { "!=" }, self.value)
    }
}

impl Constraint {
    /// If this is an `==` constraint on a label, returns the key of that label, which a matching node must have.
    pub(crate) fn required_label(&self) -> Option<&str> {
        let key = self.key.to_ascii_lowercase();
        let prefix = LABEL_PREFIXES.into_iter().find(|prefix| key.starts_with(prefix))?;
        self.equal.then(|| &self.key[prefix.len()..])
    }

    /// Returns the node's value for this constraint's key; `None` for a label that it lacks.
    pub(crate) fn actual_node_value(&self, node: &Node) -> Option<String> {
        let key = self.key.to_ascii_lowercase();
        let description = &node.description;
        Some(match key.as_str() {
            "node.id" => node.id.to_string(),
            "node.hostname" => description.hostname.clone(),
            "node.ip" => node.status.address.clone(),
            "node.role" => node.spec.role.as_str().to_owned(),
            "node.platform.os" => description.platform.os.clone(),
            "node.platform.arch" => description.platform.architecture.clone(),
            _ if key.starts_with(NODE_LABELS) => node.spec.labels.get(&self.key[NODE_LABELS.len()..])?.clone(),
            _ if key.starts_with(ENGINE_LABELS) => {
                description.engine_labels.get(&self.key[ENGINE_LABELS.len()..])?.clone()
            }
            _ => return None,
        })
    }

    pub(crate) fn matches_node(&self, node: &Node) -> bool {
        let key = self.key.to_ascii_lowercase();
        let description = &node.description;
        let found = match key.as_str() {
            "node.id" => self.value == node.id.as_str(),
            "node.hostname" => self.value_equals(&description.hostname),
            "node.ip" => return self.matches_address(&node.status.address),
            "node.role" => self.value_equals(node.spec.role.as_str()),
            "node.platform.os" => self.value_equals(&description.platform.os),
            "node.platform.arch" => {
                normalise_architecture(&self.value) == normalise_architecture(&description.platform.architecture)
            }
            _ if key.starts_with(NODE_LABELS) => self.matches_label_value(&node.spec.labels, NODE_LABELS),
            _ if key.starts_with(ENGINE_LABELS) => self.matches_label_value(&description.engine_labels, ENGINE_LABELS),
            _ => return false,
        };
        found == self.equal
    }

    fn value_equals(&self, text: &str) -> bool {
        self.value.eq_ignore_ascii_case(text)
    }

    /// Whether a label equals the constraint's value. Keys are case-sensitive, and a missing label counts as empty.
    fn matches_label_value(&self, labels: &std::collections::BTreeMap<String, String>, prefix: &str) -> bool {
        self.value_equals(labels.get(&self.key[prefix.len()..]).map_or("", String::as_str))
    }

    /// Matches a node's address against the constraint's value, which is an IP address or a subnet.
    fn matches_address(&self, address: &str) -> bool {
        let Ok(address) = address.parse::<std::net::IpAddr>() else { return false };
        if let Ok(net) = self.value.parse::<ipnet::IpNet>() {
            return net.contains(&address) == self.equal;
        }
        self.value.parse::<std::net::IpAddr>().is_ok_and(|wanted| (wanted == address) == self.equal)
    }
}

/// Normalises an architecture name, e.g. `x86_64` to `amd64`.
fn normalise_architecture(name: &str) -> String {
    match name.to_ascii_lowercase().as_str() {
        "x86_64" | "amd64" => "amd64".into(),
        "aarch64" | "arm64" => "arm64".into(),
        other => other.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::node::Role;

    fn node() -> Node {
        let mut node = Node { id: "n1".into(), ..Node::default() };
        node.spec.role = Role::Manager;
        node.spec.labels.insert("disk".into(), "SSD".into());
        node.description.hostname = "Alpha".into();
        node.description.platform =
            Platform { architecture: "x86_64".into(), os: "linux".into(), unknown: Default::default() };
        node.status.address = "10.1.2.3".into();
        node
    }

    fn check(expression: &str, expect: bool) {
        let placement = Placement { constraints: vec![expression.into()], ..Placement::default() };
        assert_eq!(node_satisfies_placement(&placement, &node()), expect, "{expression}");
    }

    #[test]
    fn expressions_match_as_in_the_reference() {
        check("node.id == n1", true);
        check("node.id!=n1", false);
        check("node.hostname == alpha", true);
        check("node.role==manager", true);
        check("node.role != manager", false);
        check("node.labels.disk == ssd", true);
        check("node.labels.zone == a", false);
        check("node.labels.zone != a", true);
        check("node.ip == 10.1.0.0/16", true);
        check("node.ip != 10.1.2.3", false);
        check("node.platform.arch == amd64", true);
        check("node.platform.os == windows", false);
        check("something.else == x", false);
        check("something.else != x", false);
    }

    #[test]
    fn malformed_expressions_are_named() {
        assert_eq!(parse_constraint("node.role"), Err("constraint expected one operator from ==, !=".into()));
        assert_eq!(parse_constraint("1x==y"), Err("key '1x' is invalid".into()));
        assert_eq!(parse_constraint("node.role=="), Err("value '' is invalid".into()));
    }
}
