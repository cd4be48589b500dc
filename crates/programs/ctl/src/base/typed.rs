//! Sends and reads bodies in the types that the server uses.
//!
//! JSON and YAML output shows an answer as it came, so that it has the fields of a newer control
//! plane too.

use crate::base::{
    args::Format,
    client::{Answer, Client},
    lenient, output,
    pages::{Page, print_list},
};
use anyhow::{Context, Result};
use ikada_api_types::common::WriteResult;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, value::RawValue};

const UNEXPECTED: &str = "the control plane's answer does not have the expected form";

impl Answer {
    /// Decodes the body.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T> {
        decode(&self.json()?)
    }

    /// Decodes the body with [`lenient::read`]. It fails only if the body is not JSON.
    pub fn decode_leniently<T: DeserializeOwned + Default>(&self) -> Result<T> {
        Ok(lenient::read(&self.json()?))
    }

    /// Returns the warnings in the body of the answer to a write. That body may be empty.
    pub fn body_warnings(&self) -> Vec<String> {
        self.decode_leniently::<WriteResult>()
            .unwrap_or_default()
            .warnings
    }
}

impl Client {
    /// The answer to a GET, which has to succeed.
    pub async fn read<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        self.get(path).await?.ok()?.decode()
    }
}

/// Decodes an answer.
pub fn decode<T: DeserializeOwned>(answer: &Value) -> Result<T> {
    T::deserialize(answer).context(UNEXPECTED)
}

/// Decodes the items of a list.
pub fn decode_items<T: DeserializeOwned>(items: &[Box<RawValue>]) -> Result<Vec<T>> {
    items
        .iter()
        .map(|item| serde_json::from_str(item.get()).context(UNEXPECTED))
        .collect()
}

/// Prints an answer. `table` makes the form for people.
pub fn print<T: DeserializeOwned>(
    format: Format,
    answer: &Value,
    table: impl FnOnce(&T) -> String,
) -> Result<()> {
    match format {
        Format::Table => output::write(table(&decode(answer)?).as_bytes()),
        Format::Yaml => output::write(output::yaml(answer)?.as_bytes()),
        Format::Json => output::line(&output::pretty_json(&answer.to_string())),
    }
}

/// Prints what a command has found out itself. `text` makes the form for people.
pub fn print_report<R: Serialize>(
    format: Format,
    report: &R,
    text: impl FnOnce(&R) -> String,
) -> Result<()> {
    match format {
        Format::Table => output::write(text(report).as_bytes()),
        Format::Yaml => output::write(output::yaml(&serde_json::to_value(report)?)?.as_bytes()),
        Format::Json => output::line(&output::pretty_json(&serde_json::to_string(report)?)),
    }
}

/// As [`print_report`], but JSON has its fields in the order of a [`Value`].
pub fn print_as_value<R: Serialize>(
    format: Format,
    report: &R,
    text: impl FnOnce(&R) -> String,
) -> Result<()> {
    print(format, &serde_json::to_value(report)?, |_: &Value| {
        text(report)
    })
}

/// Prints a complete list. `table` makes the form for people.
pub fn print_items<T: DeserializeOwned>(
    total: u64,
    items: Vec<Box<RawValue>>,
    format: Format,
    table: impl Fn(&[T]) -> String,
) -> Result<()> {
    let page = Page {
        total,
        items,
        next: None,
    };
    print_list(&page, format, |items| Ok(table(&decode_items(items)?)))
}

/// Decodes an example in a test.
#[cfg(test)]
pub fn example<T: DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).unwrap()
}
