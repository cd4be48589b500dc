//! A module as it is written.

use crate::evaluator::value::Value;

pub(super) struct Module {
    pub package: Vec<String>,
    pub imports: Vec<Import>,
    pub rules: Vec<Rule>,
    /// It is not valid as Rego v0, or imports `rego.v1`. What v1 has removed is then an error.
    pub is_v1_only: bool,
}

/// An import of a part of `data` or `input`.
pub(super) struct Import {
    pub line: u32,
    pub name: String,
    pub path: Vec<String>,
}

#[derive(Clone)]
pub(super) struct Rule {
    pub name: String,
    /// What follows the name in a head such as `allow.headers[name]`.
    pub path: Vec<Term>,
    pub parameters: Vec<Term>,
    pub is_default: bool,
    /// The values are members of a set.
    pub is_set: bool,
    /// The rule itself, and then each `else`.
    pub branches: Vec<Branch>,
}

#[derive(Clone)]
pub(super) struct Branch {
    pub line: u32,
    pub value: Term,
    pub body: Vec<Statement>,
}

#[derive(Clone)]
pub(super) struct Statement {
    pub line: u32,
    pub kind: Kind,
    /// The target and the value of each `with`.
    pub with: Vec<(Term, Term)>,
    /// It follows `not` in a module without `future.keywords.not`. Its nested calls and its
    /// arguments are evaluated outside the negation.
    pub is_negated: bool,
}

#[derive(Clone)]
pub(super) enum Kind {
    Test(Term),
    Unify(Term, Term),
    Assign(Term, Term),
    Some(Vec<String>),
    SomeIn(Iteration),
    Every(Iteration, Vec<Statement>),
    /// `not` in a module with `future.keywords.not`.
    Not(Operand),
    And(Vec<Operand>),
    Or(Vec<Operand>),
}

/// `key, value in collection`.
#[derive(Clone)]
pub(super) struct Iteration {
    pub key: Option<Term>,
    pub value: Term,
    pub collection: Term,
}

/// An operand of `not`, `and` or `or`.
#[derive(Clone)]
pub(super) struct Operand {
    pub body: Vec<Statement>,
    pub has_braces: bool,
}

#[derive(Clone)]
pub(super) enum Term {
    Scalar(Value),
    Name(String),
    Reference(Box<Term>, Vec<Term>),
    Array(Vec<Term>),
    Set(Vec<Term>),
    Object(Vec<(Term, Term)>),
    Call(Call),
    Comprehension(Box<Comprehension>),
    /// The parts of a template string. Each is a [`Kind::Test`].
    Template(Vec<Statement>),
}

/// A call. An operator is a call of a built-in such as `plus`.
#[derive(Clone)]
pub(super) struct Call {
    pub line: u32,
    pub name: Vec<String>,
    pub arguments: Vec<Term>,
    pub is_operator: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Collection {
    Array,
    Set,
    Object,
}

#[derive(Clone)]
pub(super) struct Comprehension {
    pub collection: Collection,
    pub key: Option<Term>,
    pub value: Term,
    pub body: Vec<Statement>,
}

impl Statement {
    pub fn new(line: u32, kind: Kind) -> Statement {
        Statement {
            line,
            kind,
            with: Vec::new(),
            is_negated: false,
        }
    }
}

impl Operand {
    pub fn single(statement: Statement) -> Operand {
        Operand {
            body: vec![statement],
            has_braces: false,
        }
    }
}

impl Term {
    /// The words of a name such as `a.b["c"]`.
    pub fn dotted_name(&self) -> Option<Vec<String>> {
        match self {
            Term::Name(name) => Some(vec![name.clone()]),
            Term::Reference(root, path) => {
                let mut words = root.dotted_name()?;
                for key in path {
                    match key {
                        Term::Scalar(Value::String(word)) => words.push(word.to_string()),
                        _ => return None,
                    }
                }
                Some(words)
            }
            _ => None,
        }
    }

    /// The names that this term binds when it is used as a pattern.
    pub fn pattern_names(&self) -> Vec<&str> {
        match self {
            Term::Name(name) if name != "_" => vec![name],
            Term::Array(items) => items.iter().flat_map(Term::pattern_names).collect(),
            Term::Object(fields) => fields
                .iter()
                .flat_map(|(_, value)| value.pattern_names())
                .collect(),
            _ => Vec::new(),
        }
    }
}
