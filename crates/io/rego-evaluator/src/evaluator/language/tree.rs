//! The places in `data` that packages and rules define, and the errors between rules: conflicts
//! and recursion.

use super::{
    Fault,
    plan::{Rule, Term},
    syntax,
};
use crate::evaluator::value::Value;
use std::collections::BTreeMap;

/// The longest chain of rules that use each other. Each takes a part of the stack.
const MAX_CHAIN: usize = 500;

pub(super) type NodeId = usize;
/// The node of `data`.
pub(super) const ROOT: NodeId = 0;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Kind {
    /// It has no rules, and is the object of the nodes below it.
    #[default]
    Package,
    Complete,
    Function {
        arity: usize,
    },
    Set,
    /// Its rules have variable keys. The rules below it add to the same object.
    Object {
        has_sets: bool,
    },
}

#[derive(Default)]
pub(super) struct Node {
    /// Its path without `data`, for messages.
    pub name: String,
    pub kind: Kind,
    pub children: BTreeMap<Value, NodeId>,
    pub rules: Vec<Rule>,
    pub default: Option<Rule>,
    /// A module has this path as its package.
    pub is_package: bool,
}

pub(super) struct Tree {
    pub nodes: Vec<Node>,
}

/// The constant keys at the start of a rule's head.
pub(super) fn constant_keys(rule: &syntax::Rule) -> impl Iterator<Item = &Value> {
    rule.path.iter().map_while(|key| match key {
        syntax::Term::Scalar(key) => Some(key),
        _ => None,
    })
}

impl Tree {
    pub fn new() -> Tree {
        Tree {
            nodes: vec![Node::default()],
        }
    }

    pub fn child(&self, node: NodeId, key: &Value) -> Option<NodeId> {
        self.nodes[node].children.get(key).copied()
    }

    pub fn find(&self, path: &[Value]) -> Option<NodeId> {
        path.iter()
            .try_fold(ROOT, |node, key| self.child(node, key))
    }

    /// The nodes on the way to a path, as far as they exist, without the root.
    pub fn along<'a>(&'a self, path: &'a [Value]) -> impl Iterator<Item = &'a Node> {
        path.iter().scan(ROOT, |node, key| {
            *node = self.child(*node, key)?;
            Some(&self.nodes[*node])
        })
    }

    fn add_child(&mut self, parent: NodeId, key: Value) -> NodeId {
        if let Some(child) = self.child(parent, &key) {
            return child;
        }
        let word = key.as_string().map_or_else(
            || crate::evaluator::builtins::to_rego(&key),
            |word| word.to_string(),
        );
        let name = match parent {
            ROOT => format!("{word:.100}"),
            _ => format!("{:.100}.{word:.100}", self.nodes[parent].name),
        };
        let child = self.nodes.len();
        self.nodes[parent].children.insert(key, child);
        self.nodes.push(Node {
            name,
            ..Node::default()
        });
        child
    }

    pub fn add_package(&mut self, path: &[String]) -> NodeId {
        let node = path.iter().fold(ROOT, |parent, word| {
            self.add_child(parent, word.as_str().into())
        });
        self.nodes[node].is_package = true;
        node
    }

    /// Adds the place of a rule, and checks that it is of the same kind as the others there.
    pub fn add_head(&mut self, package: NodeId, rule: &syntax::Rule) -> Result<NodeId, Fault> {
        let fault = |reason: String| Err(Fault::new(rule.branches[0].line, reason));
        let first = self.add_child(package, rule.name.as_str().into());
        let id = constant_keys(rule).fold(first, |parent, key| self.add_child(parent, key.clone()));
        let has_variable_key = constant_keys(rule).count() < rule.path.len();
        let kind = match (rule.parameters.len(), has_variable_key, rule.is_set) {
            (0, false, false) => Kind::Complete,
            (0, false, true) => Kind::Set,
            (0, true, has_sets) => Kind::Object { has_sets },
            (arity, false, _) => Kind::Function { arity },
            (_, true, _) => return fault("the name of a function must be constant".to_owned()),
        };
        let is_partial = matches!(kind, Kind::Set | Kind::Object { .. });
        if is_partial && (rule.is_default || rule.branches.len() > 1) {
            return fault("a set or a rule with a variable key has no `default` or `else`".into());
        }
        let node = &mut self.nodes[id];
        if node.kind != Kind::Package && node.kind != kind {
            return fault(format!("{} has rules of different kinds", node.name));
        }
        node.kind = kind;
        Ok(id)
    }

    pub fn add_rule(&mut self, node: NodeId, rule: Rule, is_default: bool) -> Result<(), Fault> {
        let node = &mut self.nodes[node];
        if !is_default {
            node.rules.push(rule);
        } else if node.default.is_some() {
            return Err(rule.fault(format!("{} has a second default rule", node.name)));
        } else {
            node.default = Some(rule);
        }
        Ok(())
    }

    /// The nodes whose value a reference into `data` may need.
    pub fn reached_by(&self, path: &[Term]) -> Vec<NodeId> {
        let mut reached = Vec::new();
        let mut open = vec![ROOT];
        for key in path {
            let mut next = Vec::new();
            for node in open {
                match (self.nodes[node].kind, key.constant()) {
                    (Kind::Package, Some(key)) => next.extend(self.child(node, key)),
                    (Kind::Package, None) => next.extend(self.nodes[node].children.values()),
                    _ => reached.push(node),
                }
            }
            open = next;
        }
        reached.extend(open);
        reached
    }

    /// Rejects a rule that lies within the value of another.
    pub fn check_overlaps(&self) -> Result<(), Fault> {
        let mut open = vec![(ROOT, false)];
        while let Some((id, is_in_object)) = open.pop() {
            let node = &self.nodes[id];
            let is_object = matches!(node.kind, Kind::Object { .. });
            let below = node.children.values();
            open.extend(below.map(|child| (*child, is_in_object || is_object)));
            let Some(first) = node.all_rules().next() else {
                continue;
            };
            if !is_object && (node.is_package || !node.children.is_empty()) {
                let reason = format!("{} conflicts with a rule or a package below it", node.name);
                return Err(first.fault(reason));
            }
            let has_else = node.rules.iter().any(|rule| rule.branches.len() > 1);
            let is_function = matches!(node.kind, Kind::Function { .. });
            if is_in_object && (has_else || is_function || node.default.is_some()) {
                return Err(first.fault(
                    "a function, `default` or `else` cannot lie below a rule with a variable key",
                ));
            }
        }
        Ok(())
    }

    /// All nodes, each after those that it needs.
    ///
    /// # Errors
    /// A rule needs itself, or is the start of too long a chain.
    pub fn order(&self) -> Result<Vec<NodeId>, Fault> {
        let mut order = Vec::new();
        let mut is_open = vec![false; self.nodes.len()];
        let mut chains: Vec<Option<usize>> = vec![None; self.nodes.len()];
        let mut stack = vec![(ROOT, self.nodes[ROOT].needs(), None)];
        while let Some((id, rest, inherited)) = stack.last_mut() {
            let id = *id;
            is_open[id] = true;
            let Some((next, used_at)) = rest.next() else {
                let node = &self.nodes[id];
                let longest = node.needs().filter_map(|(next, _)| chains[next]).max();
                let chain = longest.unwrap_or_default() + 1;
                if let Some(rule) = node.all_rules().next().filter(|_| chain > MAX_CHAIN) {
                    let reason = format!("more than {MAX_CHAIN} rules use each other in a chain");
                    return Err(rule.fault(reason));
                }
                chains[id] = Some(chain);
                is_open[id] = false;
                order.push(id);
                stack.pop();
                continue;
            };
            let used_at = used_at.or(*inherited);
            if is_open[next] {
                let (module, line) = used_at.unwrap_or_default();
                let reason = "the rule depends on itself, and Rego has no recursion";
                return Err(Fault::new(line, reason).in_module(module));
            }
            if chains[next].is_none() {
                stack.push((next, self.nodes[next].needs(), used_at));
            }
        }
        Ok(order)
    }
}

impl Node {
    pub fn all_rules(&self) -> impl Iterator<Item = &Rule> {
        self.rules.iter().chain(&self.default)
    }

    /// The nodes below this one, and those that its rules use, with the module and the line.
    fn needs(&self) -> impl Iterator<Item = (NodeId, Option<(usize, u32)>)> {
        let used = self.all_rules().flat_map(|rule| {
            let needs = rule.branches.iter().flat_map(|branch| &branch.needs);
            needs.map(|(node, line)| (*node, Some((rule.module, *line))))
        });
        used.chain(self.children.values().map(|child| (*child, None)))
    }
}

impl Rule {
    pub fn fault(&self, reason: impl Into<String>) -> Fault {
        Fault::new(self.branches[0].line, reason).in_module(self.module)
    }
}
