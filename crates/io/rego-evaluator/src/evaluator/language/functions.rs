//! What a module can call: its own functions, the built-ins, and those parts of the language that
//! behave like built-ins.

use super::{plan::Term, tree::NodeId, values};
use crate::evaluator::builtins::{self, Builtin};
use crate::evaluator::value::Value;

/// The built-ins that Rego v1 has removed.
const V0_ONLY: [&str; 11] = [
    "all",
    "any",
    "cast_array",
    "cast_boolean",
    "cast_null",
    "cast_object",
    "cast_set",
    "cast_string",
    "net.cidr_overlap",
    "re_match",
    "set_diff",
];

#[derive(Clone, Copy)]
pub(super) enum Function {
    Rule(NodeId),
    Builtin(&'static Builtin),
    /// `value in collection`.
    Member,
    /// `key, value in collection`.
    MemberWithKey,
    /// Each argument is the set of the values of a term. The output is dropped.
    Print,
    /// A template string. Each argument is the set of the values of a part.
    Template,
    Walk,
    /// A function of a package that another policy may have.
    Assumed,
}

impl PartialEq for Function {
    fn eq(&self, other: &Function) -> bool {
        match (self, other) {
            (Function::Rule(left), Function::Rule(right)) => left == right,
            (Function::Builtin(left), Function::Builtin(right)) => std::ptr::eq(*left, *right),
            _ => std::mem::discriminant(self) == std::mem::discriminant(other),
        }
    }
}

impl Function {
    pub fn builtin(name: &str) -> Option<Function> {
        let own = [
            Function::Member,
            Function::MemberWithKey,
            Function::Print,
            Function::Walk,
        ];
        let found = own.into_iter().find(|function| function.name() == name);
        found.or_else(|| builtins::find(name).map(Function::Builtin))
    }

    /// The name of a built-in. It is empty for other functions.
    pub fn name(self) -> &'static str {
        match self {
            Function::Builtin(builtin) => builtin.name,
            Function::Member => "internal.member_2",
            Function::MemberWithKey => "internal.member_3",
            Function::Print => "print",
            Function::Walk => "walk",
            Function::Rule(_) | Function::Template | Function::Assumed => "",
        }
    }

    /// The number of arguments of a built-in, unless any number will do.
    pub fn arity(self) -> Option<usize> {
        match self {
            Function::Builtin(builtin) => Some(builtin.arity),
            Function::Walk => Some(1),
            Function::Member => Some(2),
            Function::MemberWithKey => Some(3),
            _ => None,
        }
    }

    pub fn is_v0_only(self) -> bool {
        V0_ONLY.contains(&self.name())
    }

    pub fn can_be_replaced(self) -> bool {
        matches!(self, Function::Rule(_) | Function::Builtin(_))
    }

    /// Rejects constant arguments for which a built-in cannot give OPA's result.
    pub(super) fn check_constants(self, arguments: &[Term]) -> Result<(), String> {
        let Function::Builtin(builtin) = self else {
            return Ok(());
        };
        let constants = Vec::from_iter(arguments.iter().map(|it| it.constant().cloned()));
        let checked = builtin.check_literals(&constants);
        checked.map_err(|unsupported| unsupported.to_string())
    }

    /// Calls a function that needs no rules and has at most one result.
    pub(super) fn call(self, arguments: &[Value]) -> Result<Option<Value>, String> {
        let holds = match (self, arguments) {
            (Function::Builtin(builtin), _) => {
                return builtin.call(arguments).map_err(|error| error.to_string());
            }
            (Function::Template, parts) => return interpolate(parts).map(Some),
            (Function::Member, [value, collection]) => values::has(collection, value),
            (Function::MemberWithKey, [key, value, collection]) => {
                collection.get(key) == Some(value)
            }
            (Function::Print, _) => true,
            _ => return Err("the function is in none of the modules".to_owned()),
        };
        Ok(Some(holds.into()))
    }
}

fn interpolate(parts: &[Value]) -> Result<Value, String> {
    let mut text = String::new();
    for part in parts {
        let mut members = values::entries(part).map(|(_, member)| member);
        match (members.next(), members.next()) {
            (None, _) => text.push_str("<undefined>"),
            (Some(Value::String(part)), None) => text.push_str(part),
            (Some(other), None) => text.push_str(&builtins::to_rego(other)),
            (Some(_), Some(_)) => return Err("a part of a template string has two values".into()),
        }
    }
    Ok(text.into())
}
