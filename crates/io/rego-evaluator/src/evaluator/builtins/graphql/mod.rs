//! `graphql.parse_query`, `graphql.parse_schema` and `graphql.schema_is_valid`. The trees have the
//! fields of the Go library gqlparser, with comments and with numbers as they were written.

mod query;
mod rules;
mod schema;
mod tokens;

use super::args::{Args, Outcome, Stop, object, succeeds};
use crate::evaluator::value::{Set, Value};
use std::cell::RefCell;
use tokens::Parser;

thread_local! {
    /// The schemas that this decision has parsed.
    static PARSED: RefCell<Set> = RefCell::default();
}

pub(super) fn start_decision() {
    PARSED.with_borrow_mut(Set::clear);
}

/// Builds a node of a tree. OPA leaves out what is null, and lists and nodes that are empty.
fn node<const N: usize>(fields: [(&str, Value); N]) -> Value {
    let is_present = |(_, value): &(&str, Value)| match value {
        Value::Null => false,
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
        _ => true,
    };
    object(fields.into_iter().filter(is_present))
}

pub(super) fn parse_query(args: Args<'_>) -> Outcome {
    Parser::new(args.text(0)?)?.query_document()
}

pub(super) fn parse_schema(args: Args<'_>) -> Outcome {
    let schema = Parser::new(args.text(0)?)?.schema_document()?;
    PARSED.with_borrow_mut(|parsed| parsed.insert(schema.clone()));
    Ok(schema)
}

/// OPA reads any object as a tree, in the lenient way of Go. Only genuine trees are judged here.
pub(super) fn schema_is_valid(args: Args<'_>) -> Outcome {
    let schema = match args.value(0)? {
        tree if PARSED.with_borrow(|parsed| parsed.contains(tree)) => Ok(tree.clone()),
        Value::Object(_) => Err(Stop::Unsupported(
            "takes a string, or a result of graphql.parse_schema",
        )),
        _ => parse_schema(args),
    };
    succeeds(schema.and_then(|schema| rules::validate(&schema)))
}
