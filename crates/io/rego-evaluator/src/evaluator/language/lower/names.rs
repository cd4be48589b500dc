//! Resolves names to variables, rules, imports and functions.

use super::{
    super::{
        functions::Function,
        plan::{Replacement, Root, Slot, Term},
        syntax::{self, Kind, Statement},
        tree,
    },
    Fault, Lowering,
};
use crate::evaluator::value::Value;
use ikada_rego::OtherPackages;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// It is not declared. It is the same variable in the bodies around this one.
    Implicit,
    /// `some` or `every` has declared it, and nothing has used it yet.
    Unused {
        line: u32,
    },
    Assigned,
}

/// The variables of one body.
pub(super) struct Scope {
    /// The names that it declares. They hide rules even before their declaration.
    declares: BTreeSet<String>,
    known: BTreeMap<String, (Slot, Origin)>,
}

impl Scope {
    pub fn of(body: &[Statement]) -> Scope {
        let declared = body.iter().flat_map(|statement| match &statement.kind {
            Kind::Assign(left, _) => left.pattern_names(),
            Kind::Some(names) => names.iter().map(String::as_str).collect(),
            Kind::SomeIn(iteration) => {
                let patterns = iteration.key.iter().chain([&iteration.value]);
                patterns.flat_map(syntax::Term::pattern_names).collect()
            }
            _ => Vec::new(),
        });
        Scope {
            declares: declared.map(str::to_owned).collect(),
            known: BTreeMap::new(),
        }
    }
}

fn values(words: &[String]) -> Vec<Value> {
    words.iter().map(|word| word.as_str().into()).collect()
}

impl Lowering<'_> {
    pub(super) fn add_variable(&mut self, name: &str) -> Slot {
        self.variables.push(name.to_owned());
        self.variables.len() - 1
    }

    fn scope(&mut self) -> &mut Scope {
        let innermost = self.scopes.len() - 1;
        &mut self.scopes[innermost]
    }

    pub(super) fn close_scope(&mut self) -> Result<(), Fault> {
        for (name, (_, origin)) in self.scopes.pop().into_iter().flat_map(|it| it.known) {
            if let Origin::Unused { line } = origin {
                return Err(Fault::new(line, format!("{name} is declared and not used")));
            }
        }
        Ok(())
    }

    pub(super) fn check_not_root(&self, name: &str) -> Result<(), Fault> {
        match self.around.module.is_v1_only && matches!(name, "data" | "input") {
            true => Err(self.fault(format!("in Rego v1, nothing else can be named {name}"))),
            false => Ok(()),
        }
    }

    pub(super) fn declare(&mut self, name: &str, origin: Origin) -> Result<Slot, Fault> {
        let slot = self.add_variable(name);
        if name == "_" {
            return Ok(slot);
        }
        match self.scope().known.insert(name.to_owned(), (slot, origin)) {
            None => Ok(slot),
            Some((_, Origin::Implicit)) => {
                Err(self.fault(format!("{name} is used before it is declared")))
            }
            Some(_) => Err(self.fault(format!("{name} is declared twice"))),
        }
    }

    /// The variable that has been declared with this name. It then counts as used.
    fn declared(&mut self, name: &str) -> Option<Slot> {
        let scopes = self.scopes.iter_mut().rev();
        let mut found = scopes.filter_map(|scope| scope.known.get_mut(name));
        let (slot, origin) = found.find(|(_, origin)| *origin != Origin::Implicit)?;
        *origin = Origin::Assigned;
        Some(*slot)
    }

    /// The path, with its root, that a name stands for unless it is a variable.
    fn global(&self, name: &str) -> Option<Vec<String>> {
        let module = self.around.module;
        let is_hidden = self.scopes.iter().any(|it| it.declares.contains(name));
        let mut imports = module.imports.iter().rev();
        if !is_hidden && let Some(import) = imports.find(|import| import.name == name) {
            return Some(import.path.clone());
        }
        if !is_hidden && self.around.rule_names.contains(name) {
            return Some(
                [
                    &["data".to_owned()],
                    &module.package[..],
                    &[name.to_owned()],
                ]
                .concat(),
            );
        }
        matches!(name, "data" | "input").then(|| vec![name.to_owned()])
    }

    pub(super) fn name(&mut self, name: &str) -> (Root, Vec<Term>) {
        if name == "_" {
            return (Root::Variable(self.add_variable(name)), Vec::new());
        }
        if let Some(slot) = self.declared(name) {
            return (Root::Variable(slot), Vec::new());
        }
        if let Some(path) = self.global(name) {
            let root = match path[0].as_str() {
                "data" => Root::Data,
                _ => Root::Input,
            };
            let keys = values(&path[1..]).into_iter();
            return (root, keys.map(Term::Constant).collect());
        }
        let known = self.implicit.get(name).copied();
        let slot = known.unwrap_or_else(|| self.add_variable(name));
        self.implicit.insert(name.to_owned(), slot);
        let entry = (slot, Origin::Implicit);
        self.scope().known.insert(name.to_owned(), entry);
        (Root::Variable(slot), Vec::new())
    }

    /// The path, with its root, that a dotted name stands for.
    fn global_path(&self, name: &[String]) -> Option<Vec<String>> {
        Some([&self.global(&name[0])?, &name[1..]].concat())
    }

    /// The function with this name, and the number of its arguments unless any will do.
    fn find_function(&self, name: &[String]) -> Option<(Function, Option<usize>)> {
        let Some(path) = self.global_path(name) else {
            let function = Function::builtin(&name.join("."))?;
            return Some((function, function.arity()));
        };
        if path[0] != "data" {
            return None;
        }
        let tree = self.around.tree;
        let path = values(&path[1..]);
        match tree.find(&path).map(|node| (node, tree.nodes[node].kind)) {
            Some((node, tree::Kind::Function { arity })) => {
                Some((Function::Rule(node), Some(arity)))
            }
            Some((node, tree::Kind::Complete)) => Some((Function::Rule(node), Some(0))),
            _ if tree.along(&path).any(|node| node.is_package) => None,
            _ if self.around.others == OtherPackages::Assumed => Some((Function::Assumed, None)),
            _ => None,
        }
    }

    pub(super) fn function(
        &mut self,
        call: &syntax::Call,
    ) -> Result<(Function, Option<usize>), Fault> {
        let name = call.name.join(".");
        let fault = |reason: &str| Fault::new(call.line, format!("{name} {reason}"));
        if !call.is_operator && self.declared(&call.name[0]).is_some() {
            return Err(fault("cannot be called, because a variable hides it"));
        }
        let (function, arity) = self
            .find_function(&call.name)
            .ok_or_else(|| fault("is neither defined nor a built-in that Ikada has"))?;
        if self.around.module.is_v1_only && function.is_v0_only() {
            return Err(fault("is a built-in only in Rego v0"));
        }
        if let Function::Rule(node) = function {
            self.needs.push((node, call.line));
        }
        Ok((function, arity))
    }

    /// The function with arguments that a term names, unless a variable hides it.
    fn named_function(&mut self, term: &syntax::Term) -> Option<(Function, Option<usize>)> {
        let name = term.dotted_name()?;
        if self.declared(&name[0]).is_some() {
            return None;
        }
        self.find_function(&name)
            .filter(|found| !matches!(found, (Function::Rule(_), Some(0)) | (Function::Assumed, _)))
    }

    pub(super) fn replacement(
        &mut self,
        target: &syntax::Term,
        value: &syntax::Term,
    ) -> Result<Replacement, Fault> {
        if let Some((function, arity)) = self.named_function(target) {
            if !function.can_be_replaced() {
                return Err(self.fault("`with` cannot replace this built-in"));
            }
            return match self.named_function(value) {
                None => Ok(Replacement::Result(function, self.plain(value)?)),
                Some((other, count)) if count == arity && other.can_be_replaced() => {
                    if let Function::Rule(node) = other {
                        self.needs.push((node, self.line));
                    }
                    Ok(Replacement::Function(function, other))
                }
                Some(_) => Err(self.fault("`with` needs a function with the same arguments")),
            };
        }
        let name = target.dotted_name();
        let name = name.filter(|name| self.declared(&name[0]).is_none());
        let Some(path) = name.and_then(|name| self.global_path(&name)) else {
            return Err(
                self.fault("`with` can replace input, data, a rule, or a function that Ikada has")
            );
        };
        let keys = values(&path[1..]);
        if path[0] == "input" {
            return Ok(Replacement::Input(keys, self.plain(value)?));
        }
        let mut above = self.around.tree.along(&keys[..keys.len().max(1) - 1]);
        if above.any(|node| node.kind != tree::Kind::Package) {
            return Err(self.fault("`with` cannot replace a part of a rule's value"));
        }
        drop(above);
        self.replaced_data.push(keys.clone());
        Ok(Replacement::Data(keys, self.plain(value)?))
    }
}
