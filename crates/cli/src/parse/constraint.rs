//! Validates placement constraints on the client, because the daemon, like Docker's, accepts an unknown key, and the
//! constraint then matches no node.

use anyhow::{Result, bail};

/// The node attributes that constraints can use.
const KEYS: [&str; 6] = ["node.id", "node.hostname", "node.ip", "node.role", "node.platform.os", "node.platform.arch"];
/// The prefixes of constraint keys that refer to labels.
const LABELS: [&str; 2] = ["node.labels", "engine.labels"];
/// The minimum similarity for suggesting a valid key.
const SIMILARITY_MIN: f32 = 0.6;

/// Rejects a constraint with an unknown key, and suggests the closest valid key.
///
/// # Errors
/// The key is not a node attribute or label.
pub(crate) fn validate_placement_constraint(text: &str) -> Result<()> {
    // The daemon reports other syntax errors.
    let Some(at) = [text.find("=="), text.find("!=")].into_iter().flatten().min() else { return Ok(()) };
    let key = text[..at].trim().to_ascii_lowercase();
    let mut parts = key.splitn(3, '.');
    let prefix = [parts.next().unwrap_or_default(), parts.next().unwrap_or_default()].join(".");
    let label = parts.next().filter(|label| !label.is_empty());
    if KEYS.contains(&key.as_str()) || (label.is_some() && LABELS.contains(&prefix.as_str())) {
        return Ok(());
    }
    let whole = similar::get_close_matches(key.as_str(), &KEYS, 1, SIMILARITY_MIN).first().map(|key| (*key).to_owned());
    let of_label = similar::get_close_matches(prefix.as_str(), &LABELS, 1, SIMILARITY_MIN);
    let guess = match (label, of_label.first()) {
        (Some(label), Some(prefix)) => Some(format!("{prefix}.{label}")),
        _ => whole,
    };
    let guess = guess.map_or_else(
        || format!("there are {} and {}.NAME", KEYS.join(", "), LABELS.join(".NAME, ")),
        |guess| format!("did you mean {guess}?"),
    );
    bail!("constraint \"{text}\": no node has {key}: {guess}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_no_node_has_is_refused_with_a_guess() {
        for good in
            ["node.labels.disk==ssd", "engine.labels.a.b != c", "node.role==manager", "Node.Hostname==a", "junk"]
        {
            assert!(validate_placement_constraint(good).is_ok(), "{good}");
        }
        for (bad, guess) in [
            ("node.lables.disk==ssd", "did you mean node.labels.disk?"),
            ("node.label.disk==ssd", "did you mean node.labels.disk?"),
            ("node.host==a", "did you mean node.hostname?"),
            ("engine.lable.x!=a", "did you mean engine.labels.x?"),
            ("disk==ssd", "node.labels.NAME"),
        ] {
            let refusal = validate_placement_constraint(bad).unwrap_err().to_string();
            assert!(refusal.contains(guess), "{refusal}");
        }
    }
}
