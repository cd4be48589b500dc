//! Rules as they are evaluated. Variables are numbered, and calls are not nested.

use super::{functions::Function, guards::Guard, syntax::Collection, tree::NodeId};
use crate::evaluator::value::Value;

/// The number of a variable within its [`Branch`].
pub(super) type Slot = usize;

#[derive(Clone)]
pub(super) enum Term {
    Constant(Value),
    Variable(Slot),
    Array(Vec<Term>),
    Set(Vec<Term>),
    Object(Vec<(Term, Term)>),
    /// Once a body is ordered, it is never part of another term, and never an argument.
    Reference(Root, Vec<Term>),
    /// Once a body is ordered, each has become an [`Action::Collect`].
    Comprehension(Box<Comprehension>),
}

#[derive(Clone, Copy)]
pub(super) enum Root {
    Input,
    Data,
    Variable(Slot),
}

#[derive(Clone)]
pub(super) struct Comprehension {
    pub collection: Collection,
    pub key: Option<Term>,
    pub value: Term,
    pub body: Body,
}

#[derive(Clone, Default)]
pub(super) struct Body {
    pub steps: Vec<Step>,
    /// It may not bind variables, as in `not` without braces, in `print` and in a template string.
    pub is_closed: bool,
}

#[derive(Clone)]
pub(super) struct Step {
    pub line: u32,
    pub action: Action,
    pub with: Vec<Replacement>,
    pub is_negated: bool,
}

#[derive(Clone)]
pub(super) enum Action {
    /// The term is defined and not `false`.
    Test(Term),
    Unify {
        left: Term,
        right: Term,
        /// The right side cannot get its value from the left.
        is_assignment: bool,
    },
    /// Without a result, the value must not be `false`.
    Call {
        function: Function,
        arguments: Vec<Term>,
        result: Option<Term>,
    },
    Collect(Slot, Box<Comprehension>),
    Every {
        key: Slot,
        value: Slot,
        collection: Slot,
        body: Body,
    },
    Not(Body),
    And(Vec<Body>),
    Or(Vec<Body>),
}

/// One `with`.
#[derive(Clone)]
pub(super) enum Replacement {
    Input(Vec<Value>, Term),
    Data(Vec<Value>, Term),
    Result(Function, Term),
    Function(Function, Function),
}

pub(super) struct Rule {
    pub module: usize,
    /// The rule itself, and then each `else`.
    pub branches: Vec<Branch>,
    /// The values are members of a set.
    pub is_set: bool,
}

pub(super) struct Branch {
    pub line: u32,
    /// The name of each variable. Those that the compiler has added have an empty one.
    pub variables: Vec<String>,
    pub parameters: Vec<Term>,
    /// The keys of the head, from the first that is not constant.
    pub keys: Vec<Term>,
    pub value: Term,
    pub body: Body,
    pub guards: Vec<Guard>,
    /// The places in `data` that it uses, each with the line.
    pub needs: Vec<(NodeId, u32)>,
    /// The paths in `data` that it reads and that lead to no rule, each with the line.
    pub undefined_data: Vec<(Vec<Value>, u32)>,
    /// The paths in `data` that its `with` replaces.
    pub replaced_data: Vec<Vec<Value>>,
}

impl Term {
    /// The terms directly within this one, other than those of a comprehension.
    pub fn parts(&self) -> Vec<&Term> {
        match self {
            Term::Array(items) | Term::Set(items) | Term::Reference(_, items) => {
                items.iter().collect()
            }
            Term::Object(fields) => fields
                .iter()
                .flat_map(|(key, value)| [key, value])
                .collect(),
            Term::Constant(_) | Term::Variable(_) | Term::Comprehension(_) => Vec::new(),
        }
    }

    pub fn parts_mut(&mut self) -> Vec<&mut Term> {
        match self {
            Term::Array(items) | Term::Set(items) | Term::Reference(_, items) => {
                items.iter_mut().collect()
            }
            Term::Object(fields) => fields
                .iter_mut()
                .flat_map(|(key, value)| [key, value])
                .collect(),
            Term::Constant(_) | Term::Variable(_) | Term::Comprehension(_) => Vec::new(),
        }
    }

    /// Visits this term and all within it, other than those of a comprehension.
    pub fn visit<'a>(&'a self, visitor: &mut impl FnMut(&'a Term)) {
        visitor(self);
        for part in self.parts() {
            part.visit(visitor);
        }
    }

    pub fn constant(&self) -> Option<&Value> {
        match self {
            Term::Constant(value) => Some(value),
            _ => None,
        }
    }

    /// The variable that this term is, or that it begins with.
    pub fn slot(&self) -> Option<Slot> {
        match self {
            Term::Variable(slot) | Term::Reference(Root::Variable(slot), _) => Some(*slot),
            _ => None,
        }
    }

    /// Whether it has a value as soon as its variables have one.
    pub fn is_plain(&self) -> bool {
        !matches!(self, Term::Reference(..) | Term::Comprehension(_))
            && self.parts().into_iter().all(Term::is_plain)
    }

    /// Whether a match with a value binds all of its variables.
    pub fn is_pattern(&self) -> bool {
        match self {
            Term::Constant(_) | Term::Variable(_) => true,
            Term::Array(items) => items.iter().all(Term::is_pattern),
            Term::Object(fields) => fields
                .iter()
                .all(|(key, value)| key.constant().is_some() && value.is_pattern()),
            _ => false,
        }
    }

    /// The pairs of terms that make two arrays or two objects equal, if they have the same shape.
    pub fn pairs<'a>(&'a self, other: &'a Term) -> Option<Vec<(&'a Term, &'a Term)>> {
        match (self, other) {
            (Term::Array(left), Term::Array(right)) if left.len() == right.len() => {
                Some(left.iter().zip(right).collect())
            }
            (Term::Object(left), Term::Object(right)) if left.len() == right.len() => {
                let fields = left.iter().zip(right);
                let pairs = fields.map(|((key, value), (other_key, other_value))| {
                    (key.constant()? == other_key.constant()?).then_some((value, other_value))
                });
                pairs.collect()
            }
            _ => None,
        }
    }
}

impl Replacement {
    pub fn term(&self) -> Option<&Term> {
        match self {
            Replacement::Input(_, term)
            | Replacement::Data(_, term)
            | Replacement::Result(_, term) => Some(term),
            Replacement::Function(..) => None,
        }
    }
}

impl Action {
    pub fn bind(slot: Slot, term: Term) -> Action {
        Action::Unify {
            left: Term::Variable(slot),
            right: term,
            is_assignment: true,
        }
    }

    /// The terms outside its nested bodies.
    pub fn terms(&self) -> Vec<&Term> {
        match self {
            Action::Test(term) => vec![term],
            Action::Unify { left, right, .. } => vec![left, right],
            Action::Call {
                arguments, result, ..
            } => arguments.iter().chain(result).collect(),
            _ => Vec::new(),
        }
    }

    /// Its nested bodies, other than those within terms.
    pub fn bodies(&self) -> &[Body] {
        match self {
            Action::Collect(_, comprehension) => std::slice::from_ref(&comprehension.body),
            Action::Every { body, .. } | Action::Not(body) => std::slice::from_ref(body),
            Action::And(bodies) | Action::Or(bodies) => bodies,
            _ => &[],
        }
    }
}
