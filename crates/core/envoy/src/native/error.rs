//! Why an Envoy message in a policy is rejected.

use crate::{
    JsonPatchError,
    wire::{json::JsonError, lenient::ReadError},
};
use ikada_model::{envoy_rules::ValueError, go};

const TOO_DEEP: &str = "it is nested more deeply than Envoy reads";

/// Why JSON is not a valid Envoy message.
#[derive(Debug, thiserror::Error)]
pub enum NativeError {
    #[error(transparent)]
    Type(#[from] JsonError),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Path(#[from] JsonPatchError),
    #[error(transparent)]
    Invalid(#[from] InvalidField),
    #[error("{TOO_DEEP}")]
    TooDeep,
    #[error("could not resolve Any message type: {url}")]
    UnresolvedAny { url: String },
}

/// A field that breaks a rule of its message, in the words of `protoc-gen-validate`.
#[derive(Debug, thiserror::Error)]
#[error("invalid {message}.{field}{cause}")]
pub struct InvalidField {
    pub(super) message: String,
    pub(super) field: String,
    pub(super) cause: Box<FieldError>,
}

/// The part of a field that breaks a rule. The message follows the name of the field.
#[derive(Debug, thiserror::Error)]
pub(super) enum FieldError {
    #[error(": {0}")]
    Whole(RuleError),
    #[error("[{key}]: {cause}")]
    Element { key: String, cause: RuleError },
}

/// The rule that a value breaks.
#[derive(Debug, thiserror::Error)]
pub(super) enum RuleError {
    #[error("{TOO_DEEP}")]
    TooDeep,
    #[error("embedded message failed validation | caused by: {0}")]
    Embedded(InvalidField),
    #[error("value is required")]
    Required,
    #[error("repeated value must contain unique items")]
    NotUnique,
    #[error("value must equal {wanted}")]
    NotEqual { wanted: String },
    #[error("value must be one of the defined enum values")]
    UndefinedEnumValue,
    #[error("value must not be negative or longer than 292 years")]
    DurationRange,
    #[error("value must be {side} range {range}")]
    Range { side: &'static str, range: String },
    #[error("value must be {relation} {limit}")]
    Bound {
        relation: &'static str,
        limit: String,
    },
    #[error("value must be in list [{list}]")]
    NotListed { list: String },
    #[error("value must not be in list [{list}]")]
    Listed { list: String },
    #[error("value {verb} at least {least} {unit}")]
    TooSmall {
        verb: &'static str,
        least: f64,
        unit: &'static str,
    },
    #[error("value {verb} {relation} {most} {unit}")]
    TooLarge {
        verb: &'static str,
        relation: &'static str,
        most: f64,
        unit: &'static str,
    },
    #[error("value length must be at least {least} runes")]
    TooFewRunes { least: f64 },
    #[error("value length must be at most {most} runes")]
    TooManyRunes { most: f64 },
    #[error("value does not have prefix {}", go::quote(.prefix))]
    Prefix { prefix: String },
    #[error("value does not have suffix {}", go::quote(.suffix))]
    Suffix { suffix: String },
    #[error("value does not match regex pattern {}", go::quote(.pattern))]
    Pattern { pattern: String },
    #[error("must be at least the base interval")]
    BelowBaseInterval,
    #[error("has a % that begins no command of Envoy; write %% for a percent sign")]
    StrayPercent,
    #[error(transparent)]
    Value(#[from] ValueError),
}
