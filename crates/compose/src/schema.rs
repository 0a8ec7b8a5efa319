//! Validates a compose file against the schema: the allowed keys, their value types, and the deployments that support
//! them. An unknown key is reported with its position and a spelling suggestion.

use crate::error::{Error, Result};
use crate::refusals::Refusals;
use crate::schema_keys::{BUILD_SECTION, ROOT};
use crate::schema_types::{ComposeKeyDefinition, ComposeKeySupport, DeploymentTarget, ValueShape};
use crate::yaml_tree::{Node, Value};
use std::collections::BTreeSet;

/// Minimum Jaro-Winkler similarity for a spelling suggestion.
const SIMILARITY_MIN: f64 = 0.75;

/// Maximum length of a key that gets a spelling suggestion. Longer keys are not typos, and comparing them is slow.
const SUGGESTION_KEY_BYTES_MAX: usize = 64;

/// Validates a whole file and collects the ignored keys as dotted paths (`build`,
/// `deploy.resources.reservations.devices`).
///
/// # Errors
/// The first unknown key or value of the wrong type, or all of them for [`DeploymentTarget::ComposeStack`].
pub(crate) fn validate_against_schema(
    root: &Node,
    purpose: DeploymentTarget,
    ignored: &mut BTreeSet<String>,
) -> Result<()> {
    if root.as_map().is_none() {
        return Err(Error::at_position(
            &root.at,
            format!("top-level object must be a mapping, not {}", root.type_name()),
        ));
    }
    let mut found = Findings::new(purpose, ignored);
    validate_yaml_node(root, &ROOT, &mut Vec::new(), &mut found)?;
    found.refusals.into_result()
}

/// Validates the `build` sections of a stack whose images are built, which [`validate_against_schema`] skips, and takes
/// `build` off the ignored keys.
///
/// # Errors
/// The first unknown key or value of the wrong type.
pub(crate) fn validate_build_sections(root: &Node, ignored: &mut BTreeSet<String>) -> Result<()> {
    ignored.remove("build");
    let mut found = Findings::new(DeploymentTarget::Local, ignored);
    for (key, service) in root.get("services").into_iter().flat_map(Node::entries) {
        if let Some(build) = service.get("build") {
            let mut path = vec!["services".to_owned(), key.clone(), "build".to_owned()];
            validate_yaml_node(build, &BUILD_SECTION, &mut path, &mut found)?;
        }
    }
    Ok(())
}

struct Findings<'a> {
    purpose: DeploymentTarget,
    /// The keys that are valid but have no effect, so that the user can be warned about them.
    ignored: &'a mut BTreeSet<String>,
    refusals: Refusals,
}

impl<'a> Findings<'a> {
    fn new(purpose: DeploymentTarget, ignored: &'a mut BTreeSet<String>) -> Self {
        Self { purpose, ignored, refusals: Refusals::default() }
    }

    fn refuse(&mut self, error: Error) -> Result<()> {
        self.refusals.defer_for(self.purpose, Err(error))
    }
}

fn validate_yaml_node(node: &Node, shape: &ValueShape, path: &mut Vec<String>, found: &mut Findings<'_>) -> Result<()> {
    if node.is_null() {
        return Ok(());
    }
    match shape {
        ValueShape::Any => Ok(()),
        ValueShape::Scalar | ValueShape::Typed(_) if node.is_scalar() => Ok(()),
        ValueShape::Words if node.is_scalar() => Ok(()),
        ValueShape::Words => validate_list_items(node, &ValueShape::Scalar, path, found, shape),
        ValueShape::List(of) => validate_list_items(node, of, path, found, shape),
        ValueShape::Pairs if node.as_map().is_some() => validate_each_map_value(node, &ValueShape::Scalar, path, found),
        ValueShape::Pairs => validate_list_items(node, &ValueShape::Scalar, path, found, shape),
        ValueShape::Table(keys) if node.as_map().is_some() => validate_mapping(node, keys, path, found),
        ValueShape::Names(of) if node.as_map().is_some() => validate_each_map_value(node, of, path, found),
        ValueShape::Either(shapes) => match shapes.iter().find(|shape| matches_shape(node, shape)) {
            Some(shape) => validate_yaml_node(node, shape, path, found),
            None => found.refuse(type_mismatch_error(node, shape, path)),
        },
        ValueShape::Scalar | ValueShape::Typed(_) | ValueShape::Table(_) | ValueShape::Names(_) => {
            found.refuse(type_mismatch_error(node, shape, path))
        }
    }
}

fn validate_list_items(
    node: &Node,
    of: &ValueShape,
    path: &mut Vec<String>,
    found: &mut Findings<'_>,
    shape: &ValueShape,
) -> Result<()> {
    let Value::List(items) = &node.value else { return found.refuse(type_mismatch_error(node, shape, path)) };
    items.iter().try_for_each(|item| validate_yaml_node(item, of, path, found))
}

fn validate_each_map_value(
    node: &Node,
    of: &ValueShape,
    path: &mut Vec<String>,
    found: &mut Findings<'_>,
) -> Result<()> {
    for (key, child) in node.entries() {
        path.push(key.clone());
        validate_yaml_node(child, of, path, found)?;
        path.pop();
    }
    Ok(())
}

fn validate_mapping(
    node: &Node,
    keys: &[ComposeKeyDefinition],
    path: &mut Vec<String>,
    found: &mut Findings<'_>,
) -> Result<()> {
    // At the top level the key may hold an anchor. Anywhere else but in a service, it is a misplaced setting.
    let is_service = path.len() == 2 && path[0] == "services";
    if node.get("x-skep").is_some() && !path.is_empty() && !is_service {
        found.ignored.insert(format!("{}.x-skep", format_key_path(path)));
    }
    for (key, entry) in node.as_map().into_iter().flatten().filter(|(key, _)| !key.starts_with("x-")) {
        let Some(known) = keys.iter().find(|known| known.name == key) else {
            found.refuse(Error::at_position(&entry.key_at, unknown_key_message(key, keys, path)))?;
            continue;
        };
        path.push(key.clone());
        if known.used.is_ignored_by(found.purpose) && !entry.node.is_null() {
            found.ignored.insert(format_key_path(path));
            if known.used != ComposeKeySupport::Unread {
                // Keys nested under an ignored key are not reported separately.
                validate_yaml_node(
                    &entry.node,
                    &known.shape,
                    path,
                    &mut Findings::new(found.purpose, &mut BTreeSet::new()),
                )?;
            }
        } else {
            validate_yaml_node(&entry.node, &known.shape, path, found)?;
        }
        path.pop();
    }
    Ok(())
}

/// Formats a key path for the user, without the `services.NAME` prefix.
fn format_key_path(path: &[String]) -> String {
    let from = if path.first().is_some_and(|first| first == "services") { 2 } else { 0 };
    path.get(from..).unwrap_or_default().join(".")
}

fn unknown_key_message(key: &str, keys: &[ComposeKeyDefinition], path: &[String]) -> String {
    let within = if path.is_empty() { "(root)".to_owned() } else { path.join(".") };
    let likeness = |name: &str| strsim::jaro_winkler(&key.to_ascii_lowercase(), name);
    let guessable: &[ComposeKeyDefinition] = if key.len() <= SUGGESTION_KEY_BYTES_MAX { keys } else { &[] };
    let best = guessable.iter().map(|known| (likeness(known.name), known.name)).max_by(|a, b| a.0.total_cmp(&b.0));
    match best.filter(|(likeness, _)| *likeness >= SIMILARITY_MIN) {
        Some((_, name)) => format!("{within} Additional property {key} is not allowed; did you mean \"{name}\"?"),
        None => format!("{within} Additional property {key} is not allowed"),
    }
}

pub(crate) fn matches_shape(node: &Node, shape: &ValueShape) -> bool {
    match shape {
        ValueShape::Any => true,
        ValueShape::Scalar | ValueShape::Typed(_) => node.is_scalar(),
        ValueShape::Words => node.is_scalar() || matches!(node.value, Value::List(_)),
        ValueShape::List(_) => matches!(node.value, Value::List(_)),
        ValueShape::Pairs => !node.is_scalar(),
        ValueShape::Table(_) | ValueShape::Names(_) => node.as_map().is_some(),
        ValueShape::Either(shapes) => shapes.iter().any(|shape| matches_shape(node, shape)),
    }
}

fn type_mismatch_error(node: &Node, shape: &ValueShape, path: &[String]) -> Error {
    let place = if path.is_empty() { "the file".to_owned() } else { path.join(".") };
    Error::at_position(&node.at, format!("{place} must be {}, not {}", describe_shape(shape), node.type_name()))
}

fn describe_shape(shape: &ValueShape) -> String {
    match shape {
        ValueShape::Any => "anything".into(),
        ValueShape::Scalar | ValueShape::Typed(_) => "a text or a number".into(),
        ValueShape::Words => "a text or a list".into(),
        ValueShape::List(_) => "a list".into(),
        ValueShape::Pairs => "a mapping or a list of key=value".into(),
        ValueShape::Table(_) | ValueShape::Names(_) => "a mapping".into(),
        ValueShape::Either(shapes) => shapes.iter().map(describe_shape).collect::<Vec<_>>().join(" or "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(text: &str) -> std::result::Result<Vec<String>, String> {
        let document = crate::yaml::parse("f.yml", text).unwrap().remove(0);
        let mut ignored = BTreeSet::new();
        validate_against_schema(&document, DeploymentTarget::Stack, &mut ignored).map_err(|error| error.to_string())?;
        Ok(ignored.into_iter().collect())
    }

    #[test]
    fn unknown_keys_are_errors_with_a_guess() {
        assert_eq!(
            run("services:\n  web:\n    imgae: x\n").unwrap_err(),
            "f.yml:3:5: services.web Additional property imgae is not allowed; did you mean \"image\"?"
        );
        assert_eq!(run("zzz: 1\n").unwrap_err(), "f.yml:1:1: (root) Additional property zzz is not allowed");
        assert!(run("services:\n  web:\n    deploy:\n      replcas: 1\n").unwrap_err().contains("\"replicas\""));
        assert_eq!(run("services:\n  web:\n    x-mine: {a: 1}\nx-y: 1\nversion: \"9\"\n").unwrap(), [""; 0]);
    }

    #[test]
    fn values_of_the_wrong_kind_are_errors() {
        assert_eq!(run("services: [a]\n").unwrap_err(), "f.yml:1:11: services must be a mapping, not a list");
        assert!(run("services: {a: {ports: 80}}").unwrap_err().contains("services.a.ports must be a list"));
        assert!(run("services: {a: {environment: x}}").unwrap_err().contains("must be a mapping or a list"));
        assert!(run("- a\n").unwrap_err().contains("top-level object must be a mapping"));
    }

    #[test]
    fn ignored_keys_are_named_once() {
        let text = "services:\n  a: {build: ., privileged: true}\n  b: {build: {context: .}, deploy: {resources: {reservations: {devices: [{count: 1}]}}}}\nnetworks: {n: {enable_ipv4: true}}\n";
        assert_eq!(
            run(text).unwrap(),
            ["build", "deploy.resources.reservations.devices", "networks.n.enable_ipv4", "privileged"]
        );
        let misplaced = "x-skep: {}\nservices: {a: {x-skep: {}, deploy: {x-skep: {}}}}\nvolumes: {v: {x-skep: {}}}\n";
        assert_eq!(run(misplaced).unwrap(), ["deploy.x-skep", "volumes.v.x-skep"]);
        let document =
            crate::yaml::parse("f.yml", "services: {a: {build: {sbom: true}, tty: true, models: [m]}}").unwrap();
        let mut ignored = BTreeSet::new();
        validate_against_schema(&document[0], DeploymentTarget::Local, &mut ignored).unwrap();
        assert_eq!(ignored.into_iter().collect::<Vec<_>>(), ["build.sbom", "models"]);
    }
}
