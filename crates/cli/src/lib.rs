//! What the command-line programs `ikadactl` and `ikada-dp` share: values of flags, Mustache templates, YAML input, Go durations, HTTP clients.

mod flags;
mod http;
mod input;
mod mustache;
mod yaml;

pub use flags::{Items, Pairs, environment, items, pairs};
pub use http::{ServerTrust, http_client, trust_pem};
pub use input::read_bounded;
pub use mustache::{MustacheError, render, variables};
pub use yaml::{parse_yaml, text_field};

use std::time::Duration;

/// A positive or zero duration in Go's notation (`30s`, `1h30m`), for clap.
///
/// # Errors
/// Go's text for the mistake.
pub fn duration(text: &str) -> Result<Duration, String> {
    let nanos = ikada_model::go::parse_duration(text)?;
    u64::try_from(nanos).map(Duration::from_nanos).map_err(|_| format!("{text} is negative"))
}
