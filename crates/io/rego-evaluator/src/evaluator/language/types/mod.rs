//! Rejects statements that can never hold because of their types, such as `count(1)` or a key that
//! a literal object lacks. OPA rejects them too. It infers more types than this check does.

mod signatures;

use super::{
    Fault,
    functions::Function,
    plan::{Action, Body, Branch, Root, Step, Term},
    syntax::Collection,
    tree::{Kind, NodeId, ROOT, Tree},
    values,
};
use crate::evaluator::value::Value;
use std::{collections::BTreeMap, rc::Rc};

/// A set of the kinds of values, as bits.
type Kinds = u8;

const NULL: Kinds = 1;
const BOOLEAN: Kinds = 1 << 1;
const NUMBER: Kinds = 1 << 2;
const STRING: Kinds = 1 << 3;
const ARRAY: Kinds = 1 << 4;
const OBJECT: Kinds = 1 << 5;
const SET: Kinds = 1 << 6;
const COLLECTION: Kinds = ARRAY | OBJECT | SET;
const ANY: Kinds = NULL | BOOLEAN | NUMBER | STRING | COLLECTION;

/// How deep the fields of two types are compared.
const COMPARED_DEPTH: usize = 3;

#[derive(Clone)]
struct Type {
    kinds: Kinds,
    /// The kinds of its keys and of its values, if it is a collection.
    keys: Kinds,
    values: Kinds,
    /// All keys of a literal array or object.
    fields: Option<Rc<BTreeMap<Value, Type>>>,
}

fn kind_of(value: &Value) -> Kinds {
    match value {
        Value::Bool(_) => BOOLEAN,
        Value::Number(_) => NUMBER,
        Value::String(_) => STRING,
        Value::Array(_) => ARRAY,
        Value::Object(_) => OBJECT,
        Value::Set(_) => SET,
        _ => NULL,
    }
}

fn is_position(key: &Value) -> bool {
    let position = key.as_number().and_then(|number| number.to_i64());
    position.is_some_and(|position| position >= 0)
}

fn union(kinds: impl Iterator<Item = Kinds>) -> Kinds {
    kinds.reduce(|all, next| all | next).unwrap_or(ANY)
}

impl Type {
    fn of(kinds: Kinds) -> Type {
        Type {
            kinds,
            keys: if kinds == ARRAY { NUMBER } else { ANY },
            values: ANY,
            fields: None,
        }
    }

    fn set(members: Kinds) -> Type {
        Type {
            keys: members,
            values: members,
            ..Type::of(SET)
        }
    }

    fn literal(kinds: Kinds, fields: impl Iterator<Item = (Value, Type)>) -> Type {
        let fields = BTreeMap::from_iter(fields);
        Type {
            kinds,
            keys: union(fields.keys().map(kind_of)),
            values: union(fields.values().map(|field| field.kinds)),
            fields: Some(Rc::new(fields)),
        }
    }

    fn of_value(value: &Value) -> Type {
        let entries = values::entries(value);
        match kind_of(value) {
            SET => Type::set(union(entries.map(|(_, member)| kind_of(member)))),
            kinds @ (ARRAY | OBJECT) => {
                Type::literal(kinds, entries.map(|(key, it)| (key, Type::of_value(it))))
            }
            kinds => Type::of(kinds),
        }
    }

    fn or(self, other: Type) -> Type {
        Type {
            kinds: self.kinds | other.kinds,
            keys: self.keys | other.keys,
            values: self.values | other.values,
            fields: None,
        }
    }

    fn can_equal(&self, other: &Type, depth: usize) -> bool {
        let fields = self.fields.as_ref().zip(other.fields.as_ref());
        self.kinds & other.kinds != 0
            && fields.filter(|_| depth > 0).is_none_or(|(own, other)| {
                let mut pairs = own.values().zip(other.values());
                own.keys().eq(other.keys())
                    && pairs.all(|(own, other)| own.can_equal(other, depth - 1))
            })
    }

    /// The type at a key. It is `None` if there can be no such key.
    fn at(&self, key: &Term, key_kinds: Kinds) -> Option<Type> {
        if self.kinds & COLLECTION == 0 || self.keys & key_kinds == 0 {
            return None;
        }
        match (&self.fields, key.constant()) {
            (Some(fields), Some(key)) => fields.get(key).cloned(),
            (None, Some(key)) if self.kinds == ARRAY && !is_position(key) => None,
            _ => Some(Type::of(self.values)),
        }
    }
}

/// The types within one branch of a rule.
struct Inference<'a> {
    tree: &'a Tree,
    /// The type of each rule's value, or of each function's result.
    rules: &'a [Type],
    variables: Vec<Option<Type>>,
}

/// Checks all rules. `order` has each node after those that it needs.
pub(super) fn check(tree: &Tree, order: &[NodeId]) -> Result<(), Fault> {
    let mut rules = vec![Type::of(ANY); tree.nodes.len()];
    for &id in order {
        let node = &tree.nodes[id];
        let mut types = Vec::new();
        for rule in node.all_rules() {
            for branch in &rule.branches {
                let found = of_branch(tree, &rules, branch);
                types.push(found.map_err(|fault| fault.in_module(rule.module))?);
            }
        }
        rules[id] = match (node.kind, types.into_iter().reduce(Type::or)) {
            (Kind::Set, Some(member)) => Type::set(member.kinds),
            (Kind::Complete | Kind::Function { .. }, Some(value)) => value,
            (Kind::Object { .. }, _) => Type::of(OBJECT),
            _ => Type::of(ANY),
        };
    }
    Ok(())
}

fn of_branch(tree: &Tree, rules: &[Type], branch: &Branch) -> Result<Type, Fault> {
    let mut inference = Inference {
        tree,
        rules,
        variables: vec![None; branch.variables.len()],
    };
    for parameter in &branch.parameters {
        inference.bind(parameter, &Type::of(ANY));
    }
    inference.body(&branch.body)?;
    Ok(inference.plain(&branch.value))
}

impl Inference<'_> {
    fn plain(&self, term: &Term) -> Type {
        match term {
            Term::Constant(value) => Type::of_value(value),
            Term::Variable(slot) => self.variables[*slot].clone().unwrap_or(Type::of(ANY)),
            Term::Array(items) => {
                let items = items.iter().enumerate();
                Type::literal(ARRAY, items.map(|(at, it)| (at.into(), self.plain(it))))
            }
            Term::Set(items) => Type::set(union(items.iter().map(|it| self.plain(it).kinds))),
            Term::Object(fields) => fields
                .iter()
                .map(|(key, value)| Some((key.constant()?.clone(), self.plain(value))))
                .collect::<Option<Vec<_>>>()
                .map_or(Type::of(OBJECT), |it| Type::literal(OBJECT, it.into_iter())),
            Term::Reference(..) | Term::Comprehension(_) => Type::of(ANY),
        }
    }

    /// Gives the variables of a pattern a type, unless they have one.
    fn bind(&mut self, term: &Term, known: &Type) {
        match term {
            Term::Variable(slot) => {
                self.variables[*slot].get_or_insert_with(|| known.clone());
            }
            Term::Array(_) | Term::Object(_) => {
                for part in term.parts() {
                    self.bind(part, &Type::of(ANY));
                }
            }
            _ => {}
        }
    }

    fn term(&mut self, term: &Term) -> Result<Type, String> {
        let Term::Reference(root, path) = term else {
            return Ok(self.plain(term));
        };
        let mut keys = path.iter();
        let mut found = match root {
            Root::Input => Type::of(ANY),
            Root::Variable(slot) => self.plain(&Term::Variable(*slot)),
            Root::Data => {
                let mut node = Some(ROOT);
                while let Some(id) = node.filter(|id| self.tree.nodes[*id].kind == Kind::Package) {
                    let key = keys.next().and_then(Term::constant);
                    node = key.and_then(|key| self.tree.child(id, key));
                }
                match node.map(|id| (id, &self.tree.nodes[id])) {
                    Some((_, node)) if matches!(node.kind, Kind::Function { .. }) => {
                        return Err(format!("{} is a function, and is not called", node.name));
                    }
                    Some((id, _)) => self.rules[id].clone(),
                    None => Type::of(ANY),
                }
            }
        };
        for key in keys {
            let inner = found.at(key, self.plain(key).kinds);
            self.bind(key, &Type::of(found.keys));
            found = inner.ok_or("the reference has a key that its value cannot have")?;
        }
        Ok(found)
    }

    fn unify(&mut self, term: &Term, other: &Type) -> Result<(), String> {
        let own = self.term(term)?;
        if !own.can_equal(other, COMPARED_DEPTH) {
            return Err("the two sides have different types, and are never equal".to_owned());
        }
        self.bind(term, other);
        Ok(())
    }

    fn call(&self, function: Function, arguments: &[Term]) -> Result<Type, String> {
        match (function, arguments) {
            (Function::Rule(node), _) => return Ok(self.rules[node].clone()),
            (Function::Template, _) => return Ok(Type::of(STRING)),
            (Function::Member, [member, collection])
                if self.plain(member).kinds & self.plain(collection).values == 0 =>
            {
                return Err("`in` looks for a type that the collection does not have".to_owned());
            }
            _ => {}
        }
        let Some(signature) = signatures::of(function.name()) else {
            return Ok(Type::of(ANY));
        };
        let mut pairs = arguments.iter().zip(signature.parameters);
        match pairs.position(|(argument, kinds)| self.plain(argument).kinds & kinds == 0) {
            Some(at) => Err(format!(
                "argument {} of {} has the wrong type",
                at + 1,
                function.name()
            )),
            None => Ok(Type {
                values: signature.items,
                ..Type::of(signature.result)
            }),
        }
    }

    /// OPA skips the definitions of a function that do not match the result that a call expects.
    /// So `f(1, 2)` can hold through `else` or `default`, although `f(1)` is not 2.
    fn check_result(&self, function: Function, result: &Term) -> Result<(), String> {
        let Function::Rule(node) = function else {
            return Ok(());
        };
        let node = &self.tree.nodes[node];
        let definitions = node.all_rules().flat_map(|rule| &rule.branches).count();
        let is_new = matches!(result, Term::Variable(slot) if self.variables[*slot].is_none());
        match is_new || definitions == 1 {
            true => Ok(()),
            false => Err(format!(
                "{} has several definitions, so an argument for its result must be a new variable",
                node.name
            )),
        }
    }

    fn body(&mut self, body: &Body) -> Result<(), Fault> {
        body.steps.iter().try_for_each(|step| self.step(step))
    }

    /// Checks a body whose variables are not visible after it. Returns the kinds of the `head`.
    fn nested(&mut self, body: &Body, head: &[&Term]) -> Result<Vec<Kinds>, Fault> {
        let mut untyped = Vec::new();
        for term in body.steps.iter().flat_map(|step| step.action.terms()) {
            term.visit(&mut |part| untyped.extend(part.slot()));
        }
        untyped.retain(|slot| self.variables[*slot].is_none());
        self.body(body)?;
        let kinds = head.iter().map(|term| self.plain(term).kinds).collect();
        for slot in untyped {
            self.variables[slot] = None;
        }
        Ok(kinds)
    }

    fn step(&mut self, step: &Step) -> Result<(), Fault> {
        let fault = |reason| Fault::new(step.line, reason);
        match &step.action {
            Action::Test(term) => drop(self.term(term).map_err(fault)?),
            Action::Unify { left, right, .. } => {
                let known = self.term(right).map_err(fault)?;
                self.unify(left, &known).map_err(fault)?;
                let known = self.term(left).map_err(fault)?;
                self.bind(right, &known);
            }
            Action::Call {
                function,
                arguments,
                result,
            } => {
                let known = self.call(*function, arguments).map_err(fault)?;
                if let Some(result) = result {
                    self.check_result(*function, result).map_err(fault)?;
                    self.unify(result, &known).map_err(fault)?;
                }
            }
            Action::Collect(slot, of) => {
                let key = of.key.as_ref().unwrap_or(&of.value);
                let kinds = self.nested(&of.body, &[key, &of.value])?;
                let (collection, keys) = match of.collection {
                    Collection::Array => (ARRAY, NUMBER),
                    Collection::Set => (SET, kinds[0]),
                    Collection::Object => (OBJECT, kinds[0]),
                };
                self.variables[*slot] = Some(Type {
                    keys,
                    values: kinds[1],
                    ..Type::of(collection)
                });
            }
            action => {
                if let Action::Every { key, value, .. } = action {
                    self.variables[*key] = Some(Type::of(ANY));
                    self.variables[*value] = Some(Type::of(ANY));
                }
                for body in action.bodies() {
                    self.nested(body, &[])?;
                }
            }
        }
        Ok(())
    }
}
