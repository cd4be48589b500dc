//! Finds the references into `data` that a decision depends on, and that no rule can define. A
//! program has no stored documents, so they are always undefined.

use super::{
    plan::{Branch, Term},
    tree::{NodeId, Tree},
};
use crate::evaluator::{builtins::to_rego, value::Value};
use ikada_rego::UndefinedReference;
use std::collections::BTreeSet;

/// A program reports this many.
const MAX_REPORTED: usize = 8;

/// The constant keys with which a path begins.
pub(super) fn constant_start(path: &[Term]) -> Vec<Value> {
    path.iter().map_while(Term::constant).cloned().collect()
}

/// Each branch that the `roots` may evaluate, with the position of its module.
pub(super) fn reachable(tree: &Tree, roots: Vec<NodeId>) -> Vec<(usize, &Branch)> {
    let mut seen = BTreeSet::new();
    let mut open = roots;
    let mut branches = Vec::new();
    while let Some(id) = open.pop() {
        if !seen.insert(id) {
            continue;
        }
        let node = &tree.nodes[id];
        open.extend(node.children.values());
        for rule in node.all_rules() {
            for branch in &rule.branches {
                open.extend(branch.needs.iter().map(|(needed, _)| *needed));
                branches.push((rule.module, branch));
            }
        }
    }
    branches
}

pub(super) fn undefined(branches: &[(usize, &Branch)]) -> Vec<UndefinedReference> {
    let replaced = Vec::from_iter(branches.iter().flat_map(|(_, it)| &it.replaced_data));
    let is_replaced = |path: &[Value]| {
        let mut all = replaced.iter();
        all.any(|other| path.starts_with(other) || other.starts_with(path))
    };

    let mut found = BTreeSet::new();
    for (module, branch) in branches {
        for (path, line) in &branch.undefined_data {
            if found.len() < MAX_REPORTED && !is_replaced(path) {
                found.insert(UndefinedReference {
                    module: *module,
                    line: *line,
                    path: path_text(path),
                });
            }
        }
    }
    found.into_iter().collect()
}

fn path_text(path: &[Value]) -> String {
    let words = path.iter().map(|key| match key.as_string() {
        Some(word) => format!(".{word:.100}"),
        None => format!("[{:.100}]", to_rego(key)),
    });
    format!("data{:.200}", String::from_iter(words))
}
