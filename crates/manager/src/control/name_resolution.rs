//! Finds an object by id, name or id prefix.

use skep_model::id::SWARM_ID_LENGTH;
use skep_model::{Error, Result};

const IDS_LISTED_MAX: usize = 10;

/// Resolves `text` as a complete id or name, without scanning all objects. `found` is the result of looking `text` up
/// in an index, and `what` names the object's kind in errors. Returns `None` if a scan is needed after all, because
/// `text` may be an id prefix.
pub(crate) fn resolve_exact_match<'a, T>(what: &str, text: &str, found: Option<&'a T>) -> Option<Result<&'a T>> {
    match found {
        Some(object) => Some(Ok(object)),
        None => (text.len() >= SWARM_ID_LENGTH).then(|| Err(not_found_error(what, text))),
    }
}

fn not_found_error(what: &str, text: &str) -> Error {
    Error::not_found(format!("{what} {text} not found"))
}

/// Finds the single object with `text` as its id, name or id prefix. `what` names the kind in errors, such as
/// `service`.
pub(crate) fn resolve_name_or_id<'a, T>(
    what: &str,
    text: &str,
    objects: impl Iterator<Item = &'a T>,
    id: impl Fn(&T) -> &str,
    is_named: impl Fn(&T, &str) -> bool,
) -> Result<&'a T> {
    let mut named = Vec::new();
    let mut begun = Vec::new();
    for object in objects.filter(|_| !text.is_empty()) {
        if id(object) == text {
            return Ok(object);
        }
        if is_named(object, text) {
            named.push(object);
        } else if id(object).starts_with(text) {
            begun.push(object);
        }
    }
    let is_name = !named.is_empty();
    let matches = if is_name { named } else { begun };
    match matches[..] {
        [] => Err(not_found_error(what, text)),
        [one] => Ok(one),
        [_, _, ..] => {
            let ids: Vec<&str> = matches.iter().take(IDS_LISTED_MAX).map(|object| id(object)).collect();
            let advice = if is_name { format!(": use one of the ids {}", ids.join(", ")) } else { String::new() };
            Err(Error::invalid(format!("{what} {text} is ambiguous ({} matches found){advice}", matches.len())))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// (id, name)
    const OBJECTS: [(&str, &str); 4] = [("abc1", "web"), ("abd2", "db"), ("web", "other"), ("xyz", "db")];

    fn check(text: &str, expect: Result<&str, &str>) {
        let found =
            resolve_name_or_id("service", text, OBJECTS.iter(), |object| object.0, |object, name| object.1 == name);
        let found = found.map(|object| object.0).map_err(|error| error.message);
        assert_eq!(found, expect.map_err(str::to_owned), "{text:?}");
    }

    #[test]
    fn id_goes_before_name_and_name_before_prefix() {
        check("abc1", Ok("abc1"));
        check("web", Ok("web"));
        check("other", Ok("web"));
        check("abc", Ok("abc1"));
        check("x", Ok("xyz"));
    }

    #[test]
    fn errors_are_the_references() {
        check("nosuch", Err("service nosuch not found"));
        check("", Err("service  not found"));
        check("ab", Err("service ab is ambiguous (2 matches found)"));
        check("db", Err("service db is ambiguous (2 matches found): use one of the ids abd2, xyz"));
    }
}
