//! Texts with `{{ … }}` as Go's `text/template` reads them: names of hosts and identities are made
//! of them.
//!
//! There are pipelines, variables, `if` and `with`, and Go's functions for logic, comparison and
//! strings. Loops, nested templates and the rest are refused by name. Errors are Go's texts, which
//! clients see.
//!
//! Anybody may have written a template. Each of its commands runs once at most, so that the limits
//! on size and depth bound time and memory.

mod error;
mod format;
mod functions;
mod lex;
mod parse;
mod run;
#[cfg(test)]
mod tests;
mod tree;
mod value;

pub use error::{CallError, Cause, TemplateError};

use tree::{Node, Uses};

/// Bytes of a template, of any value in it, and of what it gives.
const MAX_BYTES: usize = 4096;
/// Levels of `if`, `with` and parentheses, counted together.
const MAX_DEPTH: usize = 16;

/// What templates are filled with.
pub trait Data {
    /// `.Name`; `None` when there is no such field.
    fn field(&self, name: &str) -> Option<String>;
    /// [`Data::field`] where the template is prepared for an empty one: `if .Name`, `with .Name`,
    /// `or .Name "other"`.
    fn optional_field(&self, name: &str) -> Option<String> {
        self.field(name)
    }
    /// Calls a function that the template was allowed to use.
    fn call(&self, function: &str, arguments: &[String]) -> Result<String, CallError>;
}

/// A template that was read.
#[derive(Clone, Debug)]
pub struct Template {
    nodes: Vec<Node>,
    uses: Uses,
}

impl Template {
    /// Reads a template that may call these functions, beside those of Go.
    ///
    /// # Errors
    /// Go's text: `template: :1: unclosed action`.
    pub fn parse(text: &str, functions: &[&str]) -> Result<Self, TemplateError> {
        parse::template(text, functions)
    }

    /// The text with all actions carried out.
    ///
    /// # Errors
    /// Go's text, with the place of the command that failed.
    pub fn render(&self, data: &dyn Data) -> Result<String, TemplateError> {
        run::render(&self.nodes, data)
    }

    /// Whether any branch has this field.
    pub fn may_read(&self, field: &str) -> bool {
        self.uses.fields.contains(field)
    }

    /// Whether any branch calls this function of [`Data`] with this argument, or with one that is
    /// only known when it is rendered.
    pub fn may_call(&self, function: &str, argument: &str) -> bool {
        self.uses
            .arguments
            .iter()
            .any(|(name, known)| name == function && known.as_deref().is_none_or(|a| a == argument))
    }

    /// Whether it compares, measures or takes apart values. Without that its branches only tell
    /// empty ones from others.
    pub fn inspects_values(&self) -> bool {
        self.uses
            .builtins
            .iter()
            .any(|name| !["and", "or", "not", "print"].contains(name))
    }
}

/// The error for what Go knows and this does not.
fn unsupported(what: &str) -> Cause {
    Cause::Unsupported {
        what: what.to_owned(),
    }
}

/// Refuses more than [`MAX_BYTES`].
fn check_size(what: &'static str, bytes: usize) -> Result<(), Cause> {
    if bytes > MAX_BYTES {
        Err(Cause::TooLong { what })
    } else {
        Ok(())
    }
}
