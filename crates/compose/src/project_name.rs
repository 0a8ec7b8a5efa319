//! Chooses the name of a local compose project.

use crate::error::{Error, Result};
use crate::file_reader::ComposeFileInput;
use crate::interpolate::substitute_variables;
use crate::yaml;
use std::collections::BTreeMap;
use std::path::Path;

/// The environment variable that sets the project name. Compose files may also refer to it.
pub(crate) const VARIABLE: &str = "COMPOSE_PROJECT_NAME";

/// Chooses the project name from, in order of precedence: `given`, the environment, the last file's `name`, and the
/// directory name.
///
/// # Errors
/// The name from `given` or the environment contains invalid characters, or the result is empty.
pub(crate) fn choose_project_name(
    given: Option<&str>,
    inputs: &[ComposeFileInput],
    texts: &[String],
    environment: &BTreeMap<String, String>,
    directory: &Path,
) -> Result<String> {
    let from_environment = || environment.get(VARIABLE).map(String::as_str);
    if let Some(name) = given.filter(|name| !name.is_empty()).or_else(from_environment).filter(|name| !name.is_empty())
    {
        return validate_name(name);
    }
    let mut named = String::new();
    for (input, text) in inputs.iter().zip(texts) {
        for document in yaml::parse(&input.path.to_string_lossy(), text)? {
            let written = document.get_string_or_empty("name");
            if !written.is_empty() {
                named =
                    substitute_variables(&written, environment).map_err(|message| document.error_at_node(&message))?;
            }
        }
    }
    let directory = directory.file_name().unwrap_or_default().to_string_lossy();
    // Names from a file or a directory are normalized instead of rejected.
    let name = normalize_name(if named.is_empty() { &directory } else { &named });
    if name.is_empty() {
        return Err(Error::Whole("project name must not be empty: name it with -p".into()));
    }
    Ok(name)
}

fn validate_name(name: &str) -> Result<String> {
    if normalize_name(name) == name {
        return Ok(name.to_owned());
    }
    let rule = "must consist only of lowercase alphanumeric characters, hyphens, and underscores as well as start with a letter or number";
    Err(Error::Whole(format!("invalid project name \"{name}\": {rule}")))
}

fn normalize_name(name: &str) -> String {
    let lower = name.to_lowercase();
    let kept = lower.chars().filter(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || "_-".contains(*c));
    kept.collect::<String>().trim_start_matches(['_', '-']).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(given: Option<&str>, text: &str, environment: &[(&str, &str)], expect: std::result::Result<&str, &str>) {
        let inputs = [ComposeFileInput { path: "f.yml".into(), text: None }];
        let environment = environment.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
        let chosen = choose_project_name(given, &inputs, &[text.to_owned()], &environment, Path::new("/srv/-My App.2"));
        match (chosen, expect) {
            (Ok(name), Ok(expect)) => assert_eq!(name, expect),
            (Err(error), Err(part)) => assert!(error.to_string().contains(part), "{error}"),
            (chosen, expect) => panic!("{chosen:?}, not {expect:?}"),
        }
    }

    #[test]
    fn the_nearest_word_names_the_project() {
        check(None, "services: {}", &[], Ok("myapp2"));
        check(None, "name: ${SITE:-shop}", &[], Ok("shop"));
        check(None, "name: shop", &[(VARIABLE, "env")], Ok("env"));
        check(Some("mine"), "name: shop", &[(VARIABLE, "env")], Ok("mine"));
        check(Some("Mine"), "", &[], Err("invalid project name \"Mine\""));
        check(None, "name: My App", &[], Ok("myapp"));
        check(None, "name: '-'", &[], Err("project name must not be empty"));
    }
}
