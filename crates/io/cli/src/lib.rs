//! Code that the command lines of `ikada-cp`, `ikada-dp` and `ikadactl` share: argument parsing in
//! the style of Kuma's programs, Mustache templates, YAML input, Go durations, tables and HTTP
//! clients.

mod arguments;
mod flags;
mod http;
mod input;
mod mustache;
mod table;
mod yaml;

pub use arguments::{parse_arguments, without_empty};
pub use flags::{FlagError, Items, Pairs, environment, items, pairs};
pub use http::{ServerTrust, client_builder, client_with, http_client, trust_pem};
pub use input::{InputError, read_bounded};
pub use mustache::{MustacheError, Rendered, render, render_checked, variables};
pub use table::render_table;
pub use yaml::{FieldError, parse_yaml, text_field};

use std::time::Duration;

/// Why the value of a flag is not a usable duration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DurationError {
    #[error(transparent)]
    Syntax(#[from] ikada_go_compat::DurationError),
    #[error("{text} is negative")]
    Negative { text: String },
}

/// A positive or zero duration in Go's notation (`30s`, `1h30m`), for clap.
///
/// # Errors
/// Go's text for the mistake.
pub fn duration(text: &str) -> Result<Duration, DurationError> {
    let nanos = ikada_go_compat::parse_duration(text)?;
    u64::try_from(nanos)
        .map(Duration::from_nanos)
        .map_err(|_| DurationError::Negative {
            text: text.to_owned(),
        })
}
