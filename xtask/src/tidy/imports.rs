//! Finds the imports between the modules of a crate. Re-exports are followed to the defining module; code under
//! `#[cfg(test)]` and method calls do not count.

use anyhow::{Context, Result};
use proc_macro2::{Spacing, TokenStream, TokenTree};
use quote::ToTokens;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use syn::{Item, UseTree};

/// Segments of a path; for a module, from the crate's root.
pub(super) type Segments = Vec<String>;
/// The imported items, keyed by importing and defining module.
pub(super) type Imports = BTreeMap<(Segments, Segments), BTreeSet<String>>;

/// Maximum number of re-exports to follow. Stops the recursion on `use x::x`, which resolves to itself.
const REEXPORTS_MAX: usize = 8;

#[derive(Default)]
struct Module {
    /// Imported paths, keyed by the name that `use` binds.
    aliases: BTreeMap<String, Segments>,
    named: BTreeSet<Segments>,
}

#[derive(Default)]
struct Crate(BTreeMap<Segments, Module>);

/// Reads the crate whose sources are in `src`.
pub(super) fn read(src: &Path) -> Result<Imports> {
    let mut found = Crate::default();
    found.load(src, Vec::new())?;
    let mut imports = Imports::new();
    for (from, module) in &found.0 {
        for (to, item) in module.named.iter().filter_map(|path| found.resolve(from, path, REEXPORTS_MAX)) {
            if to != *from {
                imports.entry((from.clone(), to)).or_default().insert(item);
            }
        }
    }
    Ok(imports)
}

impl Crate {
    fn load(&mut self, src: &Path, at: Segments) -> Result<()> {
        let directory = src.join(at.join("/"));
        let files = ["lib.rs", "main.rs", "mod.rs"].map(|name| directory.join(name));
        let Some(file) = [directory.with_extension("rs")].into_iter().chain(files).find(|file| file.exists()) else {
            return Ok(());
        };
        let syntax = syn::parse_file(&std::fs::read_to_string(&file)?).with_context(|| file.display().to_string())?;
        let mut module = Module::default();
        for item in syntax.items.iter().filter(|item| !is_for_tests(item)) {
            match item {
                Item::Mod(child) if child.content.is_none() => self.load(src, joined(&at, &child.ident))?,
                Item::Mod(_) => {}
                Item::Use(import) => module.import(&[], &import.tree, matches!(import.vis, syn::Visibility::Inherited)),
                other => module.scan(other.to_token_stream()),
            }
        }
        self.0.insert(at, module);
        Ok(())
    }

    /// Resolves `path` to the defining module and the item's name there. Returns `None` for a path to a module.
    fn resolve(&self, from: &[String], path: &[String], hops: usize) -> Option<(Segments, String)> {
        let (first, rest) = path.split_first()?;
        let child = joined(from, first);
        match (first.as_str(), self.0.get(from)?.aliases.get(first)) {
            ("crate", _) => self.resolve(&[], rest, hops),
            ("super", _) => self.resolve(from.split_last()?.1, rest, hops),
            ("self", _) => self.resolve(from, rest, hops),
            _ if !rest.is_empty() && self.0.contains_key(&child) => self.resolve(&child, rest, hops),
            (_, Some(alias)) => self.resolve(from, &[alias, rest].concat(), hops.checked_sub(1)?),
            _ => (!self.0.contains_key(&child)).then(|| (from.to_vec(), first.clone())),
        }
    }
}

impl Module {
    fn import(&mut self, prefix: &[String], tree: &UseTree, private: bool) {
        let (path, rename) = match tree {
            UseTree::Path(step) => return self.import(&joined(prefix, &step.ident), &step.tree, private),
            UseTree::Group(group) => return group.items.iter().for_each(|tree| self.import(prefix, tree, private)),
            UseTree::Name(name) if name.ident == "self" => (prefix.to_vec(), None),
            UseTree::Name(name) => (joined(prefix, &name.ident), None),
            UseTree::Rename(name) => (joined(prefix, &name.ident), Some(name.rename.to_string())),
            UseTree::Glob(_) => (joined(prefix, &"*"), None),
        };
        let name = rename.or_else(|| path.last().cloned()).filter(|name| name != "*");
        self.aliases.extend(name.map(|name| (name, path.clone())));
        self.named.extend(private.then_some(path));
    }

    /// Collects paths from tokens, as the syntax tree does not look into macro calls.
    fn scan(&mut self, tokens: TokenStream) {
        let mut path = Segments::new();
        let mut continues = false;
        let mut is_member = false;
        for token in tokens {
            match &token {
                TokenTree::Punct(colon) if colon.as_char() == ':' => continues |= colon.spacing() == Spacing::Joint,
                TokenTree::Ident(name) if std::mem::take(&mut continues) => path.push(name.to_string()),
                _ => {
                    self.named.insert(std::mem::take(&mut path));
                    continues = false;
                    match &token {
                        TokenTree::Ident(name) if !is_member => path.push(name.to_string()),
                        TokenTree::Group(group) => self.scan(group.stream()),
                        _ => {}
                    }
                }
            }
            is_member = matches!(&token, TokenTree::Punct(dot) if dot.as_char() == '.');
        }
        self.named.insert(path);
    }
}

fn is_for_tests(item: &Item) -> bool {
    let mut attributes = item.to_token_stream().into_iter().take_while(|token| !matches!(token, TokenTree::Ident(_)));
    attributes.any(|token| token.to_string().replace(' ', "") == "[cfg(test)]")
}

fn joined(prefix: &[String], last: &dyn ToString) -> Segments {
    prefix.iter().cloned().chain([last.to_string()]).collect()
}
