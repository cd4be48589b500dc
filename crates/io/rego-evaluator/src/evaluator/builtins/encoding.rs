//! Base64, hexadecimal digits and the queries of URLs.

use super::{
    args::{Args, Defined, Outcome, Stop, array, items, object, require, text, utf8},
    json,
};
use crate::evaluator::value::Value;
use base64::{
    Engine as _, alphabet,
    engine::{GeneralPurpose, GeneralPurposeConfig},
};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use std::collections::BTreeMap;

/// Go ignores the unused bits of the last digit.
const LENIENT: GeneralPurposeConfig =
    GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true);
const STANDARD: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, LENIENT);
const URL_SAFE: GeneralPurpose = GeneralPurpose::new(&alphabet::URL_SAFE, LENIENT);

const ESCAPED_IN_QUERY: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');
/// Go rejects a query with more.
const MAX_PARAMETERS: usize = 10_000;

pub(super) fn decode_base64(digits: &str) -> Outcome<Vec<u8>> {
    decode(digits, &STANDARD)
}

fn decode(digits: &str, engine: &GeneralPurpose) -> Outcome<Vec<u8>> {
    engine.decode(digits.replace(['\r', '\n'], "")).defined()
}

/// The padding may be absent.
pub(super) fn decode_base64url(digits: &str) -> Outcome<Vec<u8>> {
    let padding = match digits.len() % 4 {
        _ if digits.ends_with('=') => "",
        0 => "",
        2 => "==",
        3 => "=",
        _ => return Err(Stop::Undefined),
    };
    decode(&[digits, padding].concat(), &URL_SAFE)
}

pub(super) fn decode_hex(args: Args<'_>) -> Outcome {
    let bytes = hex::decode(args.text(0)?);
    Ok(utf8(bytes.defined()?)?.into())
}

pub(super) fn escape_query(plain: &str) -> String {
    let escaped = utf8_percent_encode(plain, ESCAPED_IN_QUERY);
    escaped.to_string().replace("%20", "+")
}

/// Decodes percent escapes. A `%` without two digits is an error.
pub(super) fn unescape(escaped: &str) -> Outcome<Vec<u8>> {
    let has_digits = |after: &str| after.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    require(escaped.split('%').skip(1).all(has_digits))?;
    Ok(percent_decode_str(escaped).collect())
}

pub(super) fn unescape_query(escaped: &str) -> Outcome<Vec<u8>> {
    unescape(&escaped.replace('+', " "))
}

pub(super) fn encode_query_object(args: Args<'_>) -> Outcome {
    let mut parameters = Vec::new();
    for (name, given) in json::fields(args.value(0)?)? {
        for value in items(given).unwrap_or_else(|_| vec![given]) {
            parameters.push(escape_query(&name) + "=" + &escape_query(text(value)?));
        }
    }
    Ok(parameters.join("&").into())
}

pub(super) fn decode_query_object(args: Args<'_>) -> Outcome {
    let query = args.text(0)?;
    require(!query.contains(';') && query.split('&').count() <= MAX_PARAMETERS)?;
    unescape_query(query)?;
    let mut parameters: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
        let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        let values = parameters.entry(utf8(unescape_query(name)?)?).or_default();
        values.push(utf8(unescape_query(value)?)?.into());
    }
    let parameters = parameters.into_iter();
    Ok(object(parameters.map(|(name, all)| (name, array(all)))))
}
