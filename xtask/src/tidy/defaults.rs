//! Rejects serialized fields without a default, because a new version could not read data written by an older one.

use anyhow::Result;
use quote::ToTokens;
use syn::{Attribute, Fields, Item};

/// The crates whose `Deserialize` types are written by skep itself.
const STORING: [&str; 9] = ["model", "cluster", "manager", "agent", "daemon", "netd", "engine", "image", "build"];
/// The fields that every version has written and that need no default, one type per line.
const REQUIRED: &str = include_str!("required.txt");

/// Lists a file's fields that have no default and are not in `required.txt`.
pub(super) fn problems(shown: &str, text: &str) -> Result<Vec<String>> {
    let package = shown.split('/').nth(1).filter(|package| STORING.contains(package) && text.contains("Deserialize"));
    let Some(package) = package else { return Ok(Vec::new()) };
    let mut problems = Vec::new();
    for item in syn::parse_file(text)?.items {
        let (name, attributes, parts) = match item {
            Item::Struct(item) => (item.ident, item.attrs, vec![item.fields]),
            Item::Enum(item) => (item.ident, item.attrs, item.variants.into_iter().map(|one| one.fields).collect()),
            _ => continue,
        };
        if !has(&attributes, "derive", &["Deserialize"]) || has(&attributes, "serde", &["default", "from", "try_from"])
        {
            continue;
        }
        let name = format!("{package}::{name} ");
        let listed = REQUIRED.lines().find_map(|line| line.strip_prefix(&name)).unwrap_or_default();
        let new = parts.iter().flat_map(required).filter(|field| !listed.split(' ').any(|known| known == field));
        problems.extend(new.map(|field| format!("{shown}: {name}{field}: a stored field needs #[serde(default)]")));
    }
    Ok(problems)
}

fn required(fields: &Fields) -> impl Iterator<Item = String> {
    let is_optional = |field: &syn::Field| {
        has(&field.attrs, "serde", &["default", "skip", "flatten"])
            || field.ty.to_token_stream().to_string().starts_with("Option <")
    };
    fields.iter().filter(move |field| !is_optional(field)).filter_map(|field| Some(field.ident.as_ref()?.to_string()))
}

fn has(attributes: &[Attribute], name: &str, words: &[&str]) -> bool {
    let lists = attributes.iter().filter_map(|attribute| attribute.meta.require_list().ok());
    let mut tokens = lists.filter(|list| list.path.is_ident(name)).flat_map(|list| list.tokens.clone());
    tokens.any(|token| words.contains(&token.to_string().as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_field_without_a_default_is_refused() {
        let text = "#[derive(Deserialize)] struct Subnet { net: N, a: Option<u8>, #[serde(default)] b: u8, c: u8 }
                    #[derive(Deserialize)] #[serde(default)] struct Other { d: u8 }";
        let found = problems("crates/model/src/x.rs", text).unwrap();
        assert!(found.len() == 1 && found[0].contains("Subnet c:"), "{found:?}");
    }
}
