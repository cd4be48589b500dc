//! Finds the constants that reach the arguments of built-ins, such as the patterns of a table that
//! a rule iterates over. It follows variables, rules and parameters, and no function's result.

use super::{
    functions::Function,
    plan::{Action, Body, Branch, Root, Slot, Step, Term},
    tree::{Kind, NodeId, ROOT, Tree},
    values,
};
use crate::evaluator::{builtins::Builtin, value::Value};
use std::collections::BTreeMap;

/// The search follows this many variables and rules in a row, and takes this many steps in all.
const MAX_DEPTH: usize = 12;
const MAX_STEPS: usize = 1 << 20;

/// A call of a built-in, with the constants that each argument may have.
pub(crate) struct ConstantCall {
    pub builtin: &'static Builtin,
    pub arguments: Vec<Vec<Value>>,
}

/// A branch with all its steps, also those of nested bodies.
struct Scope<'a> {
    branch: &'a Branch,
    steps: Vec<&'a Step>,
    function: NodeId,
}

struct Search<'a> {
    tree: &'a Tree,
    scopes: &'a [Scope<'a>],
    by_node: BTreeMap<NodeId, &'a [Scope<'a>]>,
    steps_left: usize,
}

fn add_steps<'a>(body: &'a Body, all: &mut Vec<&'a Step>) {
    for step in &body.steps {
        all.push(step);
        for nested in step.action.bodies() {
            add_steps(nested, all);
        }
    }
}

/// Returns the calls of the built-ins for which `wanted` names the arguments to follow.
pub(super) fn calls(tree: &Tree, wanted: fn(&Builtin) -> &'static [usize]) -> Vec<ConstantCall> {
    let mut scopes = Vec::new();
    for (function, node) in tree.nodes.iter().enumerate() {
        for branch in node.all_rules().flat_map(|rule| &rule.branches) {
            let mut steps = Vec::new();
            add_steps(&branch.body, &mut steps);
            scopes.push(Scope {
                branch,
                steps,
                function,
            });
        }
    }
    let by_node = scopes.chunk_by(|a, b| a.function == b.function);
    let mut search = Search {
        tree,
        scopes: &scopes,
        by_node: by_node.map(|all| (all[0].function, all)).collect(),
        steps_left: MAX_STEPS,
    };

    let mut found = Vec::new();
    for scope in &scopes {
        for step in &scope.steps {
            if let Action::Call {
                function: Function::Builtin(builtin),
                arguments,
                ..
            } = &step.action
                && !wanted(builtin).is_empty()
            {
                let followed = wanted(builtin).iter().filter_map(|at| arguments.get(*at));
                let arguments = followed.map(|it| search.values(scope, it, MAX_DEPTH));
                found.push(ConstantCall {
                    builtin,
                    arguments: arguments.collect(),
                });
            }
        }
    }
    found
}

impl<'a> Search<'a> {
    fn spend(&mut self, steps: usize) -> bool {
        self.steps_left = self.steps_left.saturating_sub(steps + 1);
        self.steps_left > 0
    }

    fn values(&mut self, scope: &Scope<'a>, term: &Term, depth: usize) -> Vec<Value> {
        let Some(depth) = depth.checked_sub(1).filter(|_| self.spend(0)) else {
            return Vec::new();
        };
        match term {
            Term::Constant(value) => vec![value.clone()],
            Term::Variable(slot) => self.of_variable(scope, *slot, depth),
            Term::Reference(Root::Variable(slot), path) => {
                let starts = self.of_variable(scope, *slot, depth);
                self.follow(starts, path)
            }
            Term::Reference(Root::Data, path) => self.of_data(ROOT, path, depth),
            _ => Vec::new(),
        }
    }

    fn of_variable(&mut self, scope: &Scope<'a>, slot: Slot, depth: usize) -> Vec<Value> {
        let is_it = |term: &Term| matches!(term, Term::Variable(other) if *other == slot);
        if let Some(at) = scope.branch.parameters.iter().position(is_it) {
            return self.of_parameter(scope.function, at, depth);
        }

        self.spend(scope.steps.len());
        for step in &scope.steps {
            match &step.action {
                Action::Unify { left, right, .. } if is_it(left) => {
                    return self.values(scope, right, depth);
                }
                Action::Unify { left, right, .. } if is_it(right) && left.slot().is_none() => {
                    return self.values(scope, left, depth);
                }
                Action::Every {
                    value, collection, ..
                } if *value == slot => {
                    let collections = self.of_variable(scope, *collection, depth);
                    return self.follow(collections, &[Term::Variable(slot)]);
                }
                _ => {}
            }
        }
        Vec::new()
    }

    fn of_parameter(&mut self, function: NodeId, at: usize, depth: usize) -> Vec<Value> {
        let mut found = Vec::new();
        for caller in self.scopes {
            if !self.spend(caller.steps.len()) {
                break;
            }
            for step in &caller.steps {
                if let Action::Call {
                    function: Function::Rule(called),
                    arguments,
                    ..
                } = &step.action
                    && *called == function
                    && let Some(argument) = arguments.get(at)
                {
                    found.extend(self.values(caller, argument, depth));
                }
            }
        }
        found
    }

    fn of_data(&mut self, node: NodeId, path: &[Term], depth: usize) -> Vec<Value> {
        let scopes = self.by_node.get(&node).copied().unwrap_or_default();
        let rest = match (self.tree.nodes[node].kind, path.split_first()) {
            (Kind::Package, Some((Term::Constant(key), rest))) => {
                let child = self.tree.child(node, key);
                return child.map_or(Vec::new(), |child| self.of_data(child, rest, depth));
            }
            (Kind::Complete, _) => path,
            (Kind::Set | Kind::Object { has_sets: false }, Some((_, rest))) => rest,
            _ => return Vec::new(),
        };

        let mut starts = Vec::new();
        for scope in scopes {
            starts.extend(self.values(scope, &scope.branch.value, depth));
        }
        self.follow(starts, rest)
    }

    /// A key that is not constant stands for every key.
    fn follow(&mut self, mut found: Vec<Value>, path: &[Term]) -> Vec<Value> {
        for key in path {
            let mut next = Vec::new();
            for value in &found {
                let before = next.len();
                match key.constant() {
                    Some(key) => next.extend(value.get(key).cloned()),
                    None => next.extend(values::entries(value).map(|(_, it)| it.clone())),
                }
                if !self.spend(next.len() - before) {
                    return Vec::new();
                }
            }
            found = next;
        }
        found
    }
}
