//! Headers that Envoy adds to requests and responses.

use envoy_types::pb::envoy::config::core::v3::{
    HeaderValue, HeaderValueOption, header_value_option::HeaderAppendAction,
};
use ikada_message::message;
use ikada_model::envoy_rules;
use ikada_policy::budget;

/// A header with the `%` signs of its value escaped, unless they belong to a command of Envoy.
/// `None` for a header that Envoy would reject.
pub(crate) fn option(
    name: &str,
    value: &str,
    action: HeaderAppendAction,
) -> Option<HeaderValueOption> {
    budget::bytes(size_of::<HeaderValueOption>() + name.len() + value.len());
    envoy_rules::header_name(name).ok()?;
    let header = message!(HeaderValue {
        key: name.to_owned(),
        value: envoy_rules::header_value(value).ok()?.into_owned(),
    });
    Some(message!(HeaderValueOption {
        header: Some(header),
        append_action: action as i32,
    }))
}
