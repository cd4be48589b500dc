//! Upper bounds for the results of the built-ins that can return much more than they get.

use super::builtins::text;
use crate::limits::MAX_MEMORY;
use regorus::Value;

/// The most bytes of a result. It is `None` for arguments that the built-in rejects.
pub(super) type Estimate = fn(&[Value]) -> Option<usize>;

const ITEM: usize = size_of::<Value>();

pub(super) const ESTIMATES: &[(&str, Estimate)] = &[
    ("numbers.range", |args| range(args, 1.0)),
    ("numbers.range_step", |args| {
        range(args, number(args, 2).filter(|step| *step > 0.0)?)
    }),
    ("bits.lsh", |args| {
        Some((number(args, 1)? as usize).saturating_mul(8))
    }),
    ("array.concat", |args| {
        Some(ITEM * (args.first()?.as_array().ok()?.len() + args.get(1)?.as_array().ok()?.len()))
    }),
    ("concat", |args| {
        Some(total(args).saturating_add(text(args, 0)?.len().saturating_mul(items(args.get(1)?))))
    }),
    ("split", |args| {
        Some(2 * ITEM * text(args, 0)?.matches(text(args, 1)?).count())
    }),
    ("replace", |args| {
        Some(
            text(args, 0)?
                .matches(text(args, 1)?)
                .count()
                .saturating_mul(text(args, 2)?.len()),
        )
    }),
    ("regex.replace", |args| {
        Some((text(args, 0)?.len() + 1).saturating_mul(text(args, 2)?.len()))
    }),
    ("strings.replace_n", |args| {
        let longest = args
            .first()?
            .as_object()
            .ok()?
            .values()
            .map(|new| weight(new, MAX_MEMORY).saturating_sub(ITEM))
            .max()?;
        Some((text(args, 1)?.len() + 1).saturating_mul(longest))
    }),
    ("walk", |args| Some(total(args).saturating_mul(8))),
    ("urlquery.encode_object", |args| {
        Some(total(args).saturating_mul(3))
    }),
    ("to_number", parsed),
    ("units.parse", parsed),
    ("units.parse_bytes", parsed),
    ("json.unmarshal", parsed),
    ("json.is_valid", parsed),
    ("sprintf", formatted),
    ("json.marshal", |args| Some(total(args))),
    ("json.marshal_with_options", |args| {
        Some(total(args.get(..1)?).saturating_mul(total(args.get(1..)?) / ITEM))
    }),
];

/// About the bytes of a value in which every shared part is copied. Counting ends soon after
/// `most`.
pub(super) fn weight(value: &Value, most: usize) -> usize {
    let mut bytes = ITEM;
    let mut todo = vec![value];
    while let Some(value) = todo.pop().filter(|_| bytes <= most) {
        let before = todo.len();
        match value {
            Value::String(text) => bytes += text.len(),
            Value::Array(items) => todo.extend(items.iter()),
            Value::Set(items) => todo.extend(items.iter()),
            Value::Object(fields) => {
                todo.extend(fields.iter().flat_map(|(key, value)| [key, value]))
            }
            _ => {}
        }
        bytes += ITEM * (todo.len() - before);
    }
    bytes
}

/// The line of the first number with an exponent of more than three digits, outside strings and
/// comments. regorus would compute all its digits.
pub(super) fn huge_number(code: &str) -> Option<usize> {
    let bytes = code.as_bytes();
    let mut end = None;
    let mut is_escaped = false;
    let mut in_name = false;
    for (at, &byte) in bytes.iter().enumerate() {
        match (end, byte) {
            (Some(b'"'), _) if std::mem::take(&mut is_escaped) => {}
            (Some(b'"'), b'\\') => is_escaped = true,
            (Some(closing), _) => end = end.filter(|_| byte != closing),
            (None, b'"' | b'`') => {
                end = Some(byte);
                in_name = false;
            }
            (None, b'#') => {
                end = Some(b'\n');
                in_name = false;
            }
            (None, b'e' | b'E')
                if !in_name
                    && at > 0
                    && matches!(bytes[at - 1], b'0'..=b'9' | b'.')
                    && has_long_exponent(&bytes[at + 1..]) =>
            {
                return Some(code[..at].matches('\n').count() + 1);
            }
            (None, _) => {
                in_name = byte.is_ascii_alphabetic()
                    || (in_name && (byte.is_ascii_digit() || byte == b'_'))
            }
        }
    }
    None
}

fn has_long_exponent(after_e: &[u8]) -> bool {
    let digits = after_e
        .strip_prefix(b"+")
        .or(after_e.strip_prefix(b"-"))
        .unwrap_or(after_e);
    digits
        .iter()
        .take(4)
        .take_while(|byte| byte.is_ascii_digit() || **byte == b'_')
        .count()
        == 4
}

/// The built-ins that read numbers. Some of them first remove the quotes around one.
fn parsed(args: &[Value]) -> Option<usize> {
    let given = text(args, 0)?;
    huge_number(given)
        .or_else(|| huge_number(given.trim_matches('"')))
        .map(|_| usize::MAX)
}

fn total(args: &[Value]) -> usize {
    args.iter().map(|value| weight(value, MAX_MEMORY)).sum()
}

fn items(collection: &Value) -> usize {
    collection
        .as_array()
        .map(|items| items.len())
        .or_else(|_| collection.as_set().map(|items| items.len()))
        .unwrap_or_default()
}

/// A number that a float cannot hold counts as infinite.
fn number(args: &[Value], at: usize) -> Option<f64> {
    let number = args.get(at)?;
    number
        .as_number()
        .ok()
        .map(|_| number.as_f64().unwrap_or(f64::INFINITY))
}

fn range(args: &[Value], step: f64) -> Option<usize> {
    let count = (number(args, 1)? - number(args, 0)?).abs() / step;
    Some(if count.is_nan() {
        usize::MAX
    } else {
        (count as usize).saturating_mul(ITEM)
    })
}

/// Each verb may repeat an argument, or pad it to a width.
fn formatted(args: &[Value]) -> Option<usize> {
    let values = args.get(1)?.as_array().ok()?;
    let largest = values
        .iter()
        .map(|value| weight(value, MAX_MEMORY))
        .try_fold(0, |most, bytes| {
            (most <= MAX_MEMORY).then_some(bytes.max(most))
        });
    let of_verb = |verb: &str| {
        let flags = verb.split(char::is_alphabetic).next().unwrap_or_default();
        let written = flags
            .split(|c: char| !c.is_ascii_digit())
            .filter(|digits| !digits.is_empty())
            .map(|n| n.parse().unwrap_or(usize::MAX));
        let given = values
            .iter()
            .filter(|_| flags.contains('*'))
            .filter_map(|value| value.as_f64().ok())
            .map(|width| width.abs() as usize);
        written
            .chain(given)
            .fold(largest.unwrap_or(usize::MAX), usize::saturating_add)
    };
    Some(
        text(args, 0)?
            .split('%')
            .skip(1)
            .map(of_verb)
            .fold(0, usize::saturating_add),
    )
}
