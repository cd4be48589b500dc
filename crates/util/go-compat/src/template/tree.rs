//! A template after it was read, and how errors show its parts.

use super::{functions::Builtin, lex::Place, value::Value};
use std::{collections::BTreeSet, fmt};

#[derive(Clone, Debug)]
pub(super) enum Node {
    Text(String),
    Action(Pipeline),
    /// `if` or `with`: the first arm whose condition is true, or else `otherwise`.
    Choice {
        sets_dot: bool,
        arms: Vec<(Pipeline, Vec<Node>)>,
        otherwise: Vec<Node>,
    },
}

#[derive(Clone, Debug)]
pub(super) struct Pipeline {
    pub(super) target: Option<Target>,
    /// Each gets the value of the one before as its last argument.
    pub(super) commands: Vec<Command>,
}

/// `$x :=` or `$x =`
#[derive(Clone, Debug)]
pub(super) struct Target {
    pub(super) place: Place,
    pub(super) name: String,
    pub(super) is_new: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Command {
    pub(super) first: Operand,
    pub(super) arguments: Vec<Operand>,
}

#[derive(Clone, Debug)]
pub(super) struct Operand {
    pub(super) place: Place,
    pub(super) term: Term,
}

#[derive(Clone, Debug)]
pub(super) enum Term {
    Constant(Value),
    Dot,
    Variable(String),
    /// Of a variable, or else of the dot.
    Field(Option<String>, String),
    /// One of the data.
    Function(String),
    Builtin(&'static Builtin),
    Group(Pipeline),
}

/// What stands in a template, in whichever branch.
#[derive(Clone, Debug, Default)]
pub(super) struct Uses {
    pub(super) fields: BTreeSet<String>,
    /// Functions of the data with each of their arguments; `None` for one that is no constant.
    pub(super) arguments: BTreeSet<(String, Option<String>)>,
    pub(super) builtins: BTreeSet<&'static str>,
}

impl fmt::Display for Pipeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(Target { name, is_new, .. }) = &self.target {
            write!(f, "{name} {} ", if *is_new { ":=" } else { "=" })?;
        }
        f.write_str(
            &self
                .commands
                .iter()
                .map(Command::to_string)
                .collect::<Vec<_>>()
                .join(" | "),
        )
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.first.term.fmt(f)?;
        self.arguments
            .iter()
            .try_for_each(|argument| write!(f, " {}", argument.term))
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Term::Constant(Value::Text(text)) => f.write_str(&crate::quote(text)),
            Term::Constant(value) => value.fmt(f),
            Term::Dot => f.write_str("."),
            Term::Variable(name) | Term::Function(name) => f.write_str(name),
            Term::Field(of, name) => write!(f, "{}.{name}", of.as_deref().unwrap_or("")),
            Term::Builtin(builtin) => f.write_str(builtin.name),
            Term::Group(pipeline) => write!(f, "({pipeline})"),
        }
    }
}
