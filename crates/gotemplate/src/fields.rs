//! Finds the data fields that a template refers to.

use crate::parse::{Node, Pipe, Term, TermKind, Tree};
use std::collections::BTreeSet;

/// Returns the top-level data fields that a template may use, such as `A` for `.A.B`. The set includes `.` if the
/// template uses the data as a whole.
pub(crate) fn referenced_fields(tree: &Tree) -> BTreeSet<&str> {
    let mut found = BTreeSet::new();
    for nodes in std::iter::once(&tree.main).chain(tree.named.values()) {
        collect_from_nodes(nodes, &mut found);
    }
    found
}

fn collect_from_nodes<'a>(nodes: &'a [Node], found: &mut BTreeSet<&'a str>) {
    for node in nodes {
        match node {
            Node::Text(_) | Node::Break | Node::Continue => {}
            Node::Action(pipe) => collect_from_pipe(pipe, found),
            Node::If(branch) | Node::With(branch) | Node::Range(branch) => {
                collect_from_pipe(&branch.pipe, found);
                collect_from_nodes(&branch.then, found);
                collect_from_nodes(&branch.otherwise, found);
            }
            Node::Template { data, .. } => data.iter().for_each(|pipe| collect_from_pipe(pipe, found)),
        }
    }
}

fn collect_from_pipe<'a>(pipe: &'a Pipe, found: &mut BTreeSet<&'a str>) {
    pipe.commands.iter().flatten().for_each(|term| collect_from_term(term, found));
}

fn collect_from_term<'a>(term: &'a Term, found: &mut BTreeSet<&'a str>) {
    match &term.kind {
        TermKind::Fields(fields) => found.extend(fields.first().map(String::as_str)),
        TermKind::Variable(name, fields) if name == "$" => {
            found.insert(fields.first().map_or(".", String::as_str));
        }
        TermKind::Dot => {
            found.insert(".");
        }
        TermKind::Inner(pipe, _) => collect_from_pipe(pipe, found),
        TermKind::Variable(..) | TermKind::Constant(_) | TermKind::Nil | TermKind::Function(_) => {}
    }
}
