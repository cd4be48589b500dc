//! Finds the simple conditions that a rule has on `input` and on its arguments. They are tested
//! before its body, as OPA's index does. That is faster, and a conflict in a rule that the body
//! would have used first does not fail the evaluation.

use super::{
    functions::Function,
    plan::{Action, Body, Branch, Root, Slot, Term},
    values,
};
use crate::evaluator::value::Value;
use std::collections::BTreeMap;

/// A value that is known before a body runs.
#[derive(Clone)]
pub(super) enum Known {
    Constant(Value),
    Input(Vec<Value>),
    Argument(usize),
}

/// A condition without which a body has no solution.
pub(super) enum Guard {
    IsDefined(Known),
    Equals(Known, Value),
    /// It is an array with these items. `None` stands for any item.
    HasItems(Known, Vec<Option<Value>>),
    Call(Function, Vec<Known>),
    /// All guards of one of the lists hold.
    Either(Vec<Vec<Guard>>),
}

impl Known {
    fn get<'a>(&'a self, input: Option<&'a Value>, arguments: &'a [Value]) -> Option<&'a Value> {
        match self {
            Known::Constant(value) => Some(value),
            Known::Input(path) => path.iter().try_fold(input?, Value::get),
            Known::Argument(position) => arguments.get(*position),
        }
    }
}

impl Guard {
    pub fn holds(&self, input: Option<&Value>, arguments: &[Value]) -> bool {
        match self {
            Guard::IsDefined(known) => known.get(input, arguments).is_some(),
            Guard::Equals(known, expected) => known.get(input, arguments) == Some(expected),
            Guard::HasItems(known, expected) => match known.get(input, arguments) {
                Some(Value::Array(items)) if items.len() == expected.len() => {
                    let mut pairs = items.iter().zip(expected);
                    pairs.all(|(item, expected)| expected.as_ref().is_none_or(|it| it == item))
                }
                _ => false,
            },
            Guard::Call(function, given) => {
                let given = given.iter().map(|it| it.get(input, arguments).cloned());
                // If the call fails, the body reports that.
                given.collect::<Option<Vec<_>>>().is_some_and(|given| {
                    !matches!(function.call(&given), Ok(None | Some(Value::Bool(false))))
                })
            }
            Guard::Either(lists) => lists
                .iter()
                .any(|guards| guards.iter().all(|it| it.holds(input, arguments))),
        }
    }
}

pub(super) fn of(branch: &Branch) -> Vec<Guard> {
    // OPA does not index a rule that prints.
    if prints(&branch.body) {
        return Vec::new();
    }
    let parameters = branch.parameters.iter().enumerate();
    let variables = parameters
        .filter_map(|(position, term)| Some((term.slot()?, Known::Argument(position))))
        .collect();
    Knowledge { variables }.guards(&branch.body)
}

fn prints(body: &Body) -> bool {
    body.steps.iter().any(|step| match &step.action {
        Action::Call { function, .. } => *function == Function::Print,
        action => action.bodies().iter().any(prints),
    })
}

fn is_scalar(value: &Value) -> bool {
    !values::is_collection(value)
}

/// Whether each part of a pattern of `glob.match` is `*` or has no wildcard.
fn is_simple_glob(pattern: &Value, delimiters: &Value) -> bool {
    let mut delimiters = values::entries(delimiters).map(|(_, it)| it.as_string());
    let delimiter = delimiters.next().flatten().unwrap_or(".");
    let is_simple = |part: &str| part == "*" || !part.contains(['*', '?', '[', '{']);
    let pattern = pattern.as_string();
    pattern.is_some_and(|pattern| pattern.split(delimiter).all(is_simple))
}

/// What the steps so far say about variables.
#[derive(Clone)]
struct Knowledge {
    variables: BTreeMap<Slot, Known>,
}

impl Knowledge {
    fn constant(&self, term: &Term) -> Option<Value> {
        match self.known(term)? {
            Known::Constant(value) => Some(value),
            _ => None,
        }
    }

    fn known(&self, term: &Term) -> Option<Known> {
        match term {
            Term::Constant(value) => Some(Known::Constant(value.clone())),
            Term::Variable(slot) => self.variables.get(slot).cloned(),
            Term::Reference(root, keys) => self.part_of_input(*root, keys),
            _ => None,
        }
    }

    fn part_of_input(&self, root: Root, keys: &[Term]) -> Option<Known> {
        let mut path = match root {
            Root::Input => Vec::new(),
            Root::Variable(slot) => match self.variables.get(&slot)? {
                Known::Input(path) => path.clone(),
                _ => return None,
            },
            Root::Data => return None,
        };
        for key in keys {
            path.push(self.constant(key).filter(is_scalar)?);
        }
        Some(Known::Input(path))
    }

    fn guards(mut self, body: &Body) -> Vec<Guard> {
        let mut guards = Vec::new();
        for step in &body.steps {
            match &step.action {
                _ if step.is_negated || !step.with.is_empty() => {}
                Action::Test(term) => guards.extend(self.known(term).map(Guard::IsDefined)),
                Action::Unify { left, right, .. } => {
                    guards.extend(self.of_side(left, right));
                    guards.extend(self.of_side(right, left));
                    self.learn(left, right);
                    self.learn(right, left);
                }
                Action::Call {
                    function,
                    arguments,
                    result: None,
                } => guards.extend(self.of_call(*function, arguments)),
                Action::And(bodies) => {
                    guards.extend(bodies.iter().flat_map(|it| self.clone().guards(it)));
                }
                Action::Or(bodies) => {
                    let lists = bodies.iter().map(|it| self.clone().guards(it));
                    guards.push(Guard::Either(lists.collect()));
                }
                _ => {}
            }
        }
        guards
    }

    fn learn(&mut self, term: &Term, other: &Term) {
        if let (Term::Variable(slot), Some(known)) = (term, self.known(other)) {
            self.variables.entry(*slot).or_insert(known);
        }
    }

    /// The guard on one side of a unification.
    fn of_side(&self, term: &Term, other: &Term) -> Option<Guard> {
        let constant = self.constant(other);
        let Some(known) = self.known(term) else {
            // `input.roles[_] == "admin"`
            let Term::Reference(root, keys) = term else {
                return None;
            };
            let collection = self.part_of_input(*root, keys.split_last()?.1)?;
            let member = Known::Constant(constant.filter(is_scalar)?);
            return Some(Guard::Call(Function::Member, vec![member, collection]));
        };
        match (other, constant) {
            _ if matches!(known, Known::Constant(_)) => None,
            (Term::Constant(Value::Object(_) | Value::Set(_)), _) => None,
            (_, Some(value)) => Some(Guard::Equals(known, value)),
            (Term::Variable(_), None) => Some(Guard::IsDefined(known)),
            (Term::Array(items), None) => {
                let items = items.iter().map(|item| item.constant().cloned());
                Some(Guard::HasItems(known, items.collect()))
            }
            _ => None,
        }
    }

    fn of_call(&self, function: Function, arguments: &[Term]) -> Option<Guard> {
        let arguments = arguments.iter().map(|argument| self.known(argument));
        let arguments = arguments.collect::<Option<Vec<_>>>()?;
        let is_indexed = match (function.name(), &arguments[..]) {
            (_, [Known::Constant(_), Known::Constant(_)]) => false,
            ("internal.member_2", [Known::Constant(member), _]) => is_scalar(member),
            ("internal.member_2" | "startswith" | "endswith", [_, Known::Constant(_)]) => true,
            ("strings.any_prefix_match", [_, Known::Constant(_)]) => true,
            ("strings.any_suffix_match", [_, Known::Constant(_)]) => true,
            ("glob.match", [Known::Constant(pattern), Known::Constant(delimiters), text]) => {
                !matches!(text, Known::Constant(_)) && is_simple_glob(pattern, delimiters)
            }
            _ => false,
        };
        is_indexed.then_some(Guard::Call(function, arguments))
    }
}
