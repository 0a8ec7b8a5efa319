//! Finds the data fields that a template refers to.

use crate::parse::{Operand, OperandKind, Pipeline, SyntaxNode, SyntaxTree};
use std::collections::BTreeSet;

/// Returns the top-level data fields that a template refers to, such as `A` for `.A.B`. The set includes `.` if the
/// template uses the data as a whole.
pub(crate) fn referenced_fields(tree: &SyntaxTree) -> BTreeSet<&str> {
    let mut found = BTreeSet::new();
    for nodes in std::iter::once(&tree.main).chain(tree.named.values()) {
        collect_from_nodes(nodes, &mut found);
    }
    found
}

fn collect_from_nodes<'a>(nodes: &'a [SyntaxNode], found: &mut BTreeSet<&'a str>) {
    for node in nodes {
        match node {
            SyntaxNode::Text(_) | SyntaxNode::Break | SyntaxNode::Continue => {}
            SyntaxNode::Action(pipe) => collect_from_pipeline(pipe, found),
            SyntaxNode::If(branch) | SyntaxNode::With(branch) | SyntaxNode::Range(branch) => {
                collect_from_pipeline(&branch.pipe, found);
                collect_from_nodes(&branch.then, found);
                collect_from_nodes(&branch.otherwise, found);
            }
            SyntaxNode::Template { data, .. } => data.iter().for_each(|pipe| collect_from_pipeline(pipe, found)),
        }
    }
}

fn collect_from_pipeline<'a>(pipe: &'a Pipeline, found: &mut BTreeSet<&'a str>) {
    pipe.commands.iter().flatten().for_each(|term| collect_from_operand(term, found));
}

fn collect_from_operand<'a>(term: &'a Operand, found: &mut BTreeSet<&'a str>) {
    match &term.kind {
        OperandKind::Fields(fields) => found.extend(fields.first().map(String::as_str)),
        OperandKind::Variable(name, fields) if name == "$" => {
            found.insert(fields.first().map_or(".", String::as_str));
        }
        OperandKind::Dot => {
            found.insert(".");
        }
        OperandKind::Inner(pipe, _) => collect_from_pipeline(pipe, found),
        OperandKind::Variable(..) | OperandKind::Constant(_) | OperandKind::Nil | OperandKind::Function(_) => {}
    }
}
