//! Rejects import cycles between files and between directories. A module and its submodules count as one unit and may
//! use each other, as a type and the parts of its `impl` must.

use super::imports::{self, Imports, Segments};
use anyhow::Result;
use std::path::Path;

/// Describes each import cycle of the crate in `src`, with the items that cause it.
pub(super) fn problems(src: &Path) -> Result<Vec<String>> {
    let circles = circles(&between_siblings(&imports::read(src)?));
    Ok(circles.into_iter().map(|circle| format!("{}: a circle of imports:{circle}", src.display())).collect())
}

/// Attributes each import to the sibling modules where the two paths diverge: `a::x` using `b::y` counts as `a` using
/// `b`.
fn between_siblings(files: &Imports) -> Imports {
    let mut lifted = Imports::new();
    for ((from, to), items) in files {
        if let Some(fork) = from.iter().zip(to).position(|(from, to)| from != to) {
            lifted.entry((from[..=fork].to_vec(), to[..=fork].to_vec())).or_default().extend(items.iter().cloned());
        }
    }
    lifted
}

/// Lists the imports inside each strongly connected component.
fn circles(imports: &Imports) -> Vec<String> {
    let graph: petgraph::prelude::DiGraphMap<&Segments, ()> = imports.keys().map(|(from, to)| (from, to)).collect();
    let describe = |circle: Vec<&Segments>| {
        let inside = imports.iter().filter(|((from, to), _)| circle.contains(&from) && circle.contains(&to));
        inside.map(|((from, to), items)| format!("\n    {} -> {} {items:?}", from.join("::"), to.join("::"))).collect()
    };
    petgraph::algo::tarjan_scc(&graph).into_iter().filter(|circle| circle.len() > 1).map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(files: &[(&str, &str)]) -> String {
        let src = tempfile::tempdir().unwrap();
        std::fs::create_dir(src.path().join("a")).unwrap();
        for (name, text) in [("lib.rs", "mod a; mod b; pub use a::A;")].iter().chain(files) {
            std::fs::write(src.path().join(name), text).unwrap();
        }
        problems(src.path()).unwrap().concat()
    }

    #[test]
    fn a_circle_is_found_through_reexports_and_macros() {
        let a = ("a.rs", "use crate::b; pub struct A; fn f() { assert!(b::LIMIT > 0) }");
        assert!(found(&[a, ("b.rs", "use crate::A;")]).ends_with("a -> b {\"LIMIT\"}\n    b -> a {\"A\"}"));
        assert_eq!(found(&[a, ("b.rs", "#[cfg(test)] use crate::A;")]), "");
    }

    #[test]
    fn directories_form_cycles_that_their_files_do_not() {
        let files = [("a.rs", "mod x; pub struct A;"), ("a/x.rs", "use crate::b::B;"), ("b.rs", "use super::a::A;")];
        assert!(found(&files).contains("a -> b {\"B\"}"));
    }
}
