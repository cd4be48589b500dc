//! The errors of templates. Their messages are those of Go's `text/template`.

use super::{MAX_BYTES, MAX_DEPTH};

/// Why a template cannot be parsed or rendered.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TemplateError {
    #[error("template: :{line}: {cause}")]
    Parse { line: usize, cause: Box<Cause> },
    #[error("template: :{line}:{column}: executing \"\" at <{command}>: {cause}")]
    Execute {
        line: usize,
        column: usize,
        command: String,
        cause: Box<Cause>,
    },
    #[error("template: the result is longer than {MAX_BYTES} bytes")]
    ResultTooLong,
    #[error("template: missing value for command")]
    EmptyPipeline,
}

/// Why a function of [`Data`](super::Data) gives no value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    #[error("wrong number of args for {function}: want {want} got {got}")]
    ArgumentCount {
        function: &'static str,
        want: usize,
        got: usize,
    },
    #[error("{what} {key:?} is not set")]
    NotSet { what: &'static str, key: String },
    #[error("wrong arguments for {function}")]
    WrongArguments { function: String },
    #[error("{function} is no function")]
    UnknownFunction { function: String },
}

/// What is wrong at one place of a template.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Cause {
    #[error("{0}")]
    Lexical(String),
    #[error("{} is not supported by this control plane", crate::quote(.what))]
    Unsupported { what: String },
    #[error("{what} is longer than {MAX_BYTES} bytes")]
    TooLong { what: &'static str },
    #[error("the template is nested deeper than {MAX_DEPTH} levels")]
    TooDeep,
    #[error("unexpected {{{{end}}}}")]
    UnexpectedEnd,
    #[error("unexpected {{{{else}}}}")]
    UnexpectedElse,
    #[error("expected end; found {{{{else}}}}")]
    SecondElse,
    #[error("unexpected EOF")]
    UnexpectedEof,
    #[error("unexpected {token} in {context}")]
    UnexpectedToken { token: String, context: String },
    #[error("unclosed left paren")]
    UnclosedParen,
    #[error("unexpected right paren")]
    UnexpectedParen,
    #[error("missing value for {context}")]
    MissingValue { context: String },
    #[error("non executable command in pipeline stage {stage}")]
    NotExecutable { stage: usize },
    #[error("undefined variable {}", crate::quote(.name))]
    UndeclaredVariable { name: String },
    #[error("function {} not defined", crate::quote(.name))]
    UndefinedFunction { name: String },
    #[error("undefined variable: {name}")]
    UnsetVariable { name: String },
    #[error("error calling {function}: {cause}")]
    Call { function: String, cause: CallError },
    #[error("error calling {function}: {cause}")]
    Builtin {
        function: &'static str,
        cause: Box<Cause>,
    },
    #[error("{name} has arguments but cannot be invoked as function")]
    FieldWithArguments { name: String },
    #[error("can't give argument to non-function {term}")]
    NotAFunction { term: String },
    #[error("the dot has no value")]
    UnsetDot,
    #[error("can't evaluate field {name} in type {type_name}")]
    FieldOfValue {
        name: String,
        type_name: &'static str,
    },
    #[error("can't evaluate field {name}")]
    UnknownField { name: String },
    #[error("missing argument")]
    MissingArgument,
    #[error(
        "wrong number of args for {name}: want {}{needs} got {got}",
        if *.takes_more { "at least " } else { "" }
    )]
    ArgumentCount {
        name: &'static str,
        needs: usize,
        takes_more: bool,
        got: usize,
    },
    #[error("incompatible types for comparison: {left} and {right}")]
    IncompatibleTypes {
        left: &'static str,
        right: &'static str,
    },
    #[error("missing argument for comparison")]
    NothingToCompare,
    #[error("invalid type for comparison")]
    Unordered,
    #[error("len of type {type_name}")]
    NoLength { type_name: &'static str },
    #[error("cannot index slice/array with type {type_name}")]
    IndexType { type_name: &'static str },
    #[error("index out of range: {index}")]
    IndexOutOfRange { index: i64 },
    #[error("can't index item of type {type_name}")]
    NotIndexable { type_name: &'static str },
    #[error("reflect: string index out of range")]
    IndexAtEnd,
    #[error("too many slice indexes: {count}")]
    TooManyIndexes { count: usize },
    #[error("cannot 3-index slice a string")]
    ThreeIndexes,
    #[error("can't slice item of type {type_name}")]
    NotSliceable { type_name: &'static str },
    #[error("invalid slice index: {from} > {to}")]
    ReversedSlice { from: usize, to: usize },
    #[error("slice index is inside of a character")]
    InsideCharacter,
    #[error("wrong type for value; expected string; got {type_name}")]
    FormatType { type_name: &'static str },
    #[error("width or precision {digits} is more than {MAX_BYTES}")]
    TooWide { digits: String },
}
