//! `glob.match`, with the patterns of the Go library gobwas/glob. A pattern is turned into a
//! regular expression.

use super::{
    args::{Args, Defined, Outcome, Stop, require, text},
    regex::{self, literal},
};
use crate::evaluator::value::Value;
use std::str::Chars;

/// Reads what follows `[`: an optional `!`, and then one range or a list of characters.
fn class(chars: &mut Chars<'_>) -> Outcome<String> {
    let mut class = String::from('[');
    if let Some(rest) = chars.as_str().strip_prefix('!') {
        *chars = rest.chars();
        class.push('^');
    }
    if chars.clone().nth(1) == Some('-') {
        let low = chars.next().defined()?;
        let high = chars.nth(1).defined()?;
        require(low <= high && chars.next() == Some(']'))?;
        return Ok(format!("{class}{}-{}]", literal(low), literal(high)));
    }
    require(!chars.as_str().starts_with(']'))?;
    loop {
        match chars.next().defined()? {
            ']' => return Ok(class + "]"),
            '\\' => class += &literal(chars.next().defined()?),
            member => class += &literal(member),
        }
    }
}

/// `ordinary` is the pattern for a character that is no delimiter.
fn translate(glob: &str, ordinary: &str) -> Outcome<String> {
    let mut pattern = String::from("(?s)^");
    let mut depth = 0;
    let mut chars = glob.chars();
    while let Some(c) = chars.next() {
        match c {
            '*' if chars.as_str().starts_with('*') => {
                chars = chars.as_str().trim_start_matches('*').chars();
                pattern += ".*";
            }
            '*' => pattern.extend([ordinary, "*"]),
            '?' => pattern += ordinary,
            '[' => pattern += &class(&mut chars)?,
            '{' => {
                depth += 1;
                pattern += "(?:";
            }
            ',' if depth > 0 => pattern.push('|'),
            '}' if depth > 0 => {
                depth -= 1;
                pattern.push(')');
            }
            '\\' => pattern += &literal(chars.next().defined()?),
            _ => pattern += &literal(c),
        }
    }
    require(depth == 0)?;
    Ok(pattern + "$")
}

/// `null` means no delimiter, and an empty array means `.`.
fn ordinary(delimiters: &Value) -> Outcome<String> {
    let delimiter = |value| Ok(literal(text(value)?.parse().defined()?));
    match delimiters {
        Value::Null => Ok(".".to_owned()),
        Value::Array(all) if all.is_empty() => Ok("[^.]".to_owned()),
        Value::Array(all) => {
            let members: Outcome<String> = all.iter().map(delimiter).collect();
            Ok(format!("[^{}]", members?))
        }
        _ => Err(Stop::Undefined),
    }
}

pub(super) fn check(args: Args<'_>) -> Outcome<()> {
    let pattern = translate(args.text(0)?, ".");
    regex::reject_invalid(pattern.and_then(|pattern| regex::translate(&pattern)))
}

pub(super) fn is_match(args: Args<'_>) -> Outcome {
    let pattern = translate(args.text(0)?, &ordinary(args.value(1)?)?)?;
    let text = args.text(2)?;
    Ok(regex::compile(&pattern)?.is_match(text).into())
}

pub(super) fn quote_meta(args: Args<'_>) -> Outcome {
    let mut quoted = String::new();
    for c in args.text(0)?.chars() {
        if r"*?\[]{}".contains(c) {
            quoted.push('\\');
        }
        quoted.push(c);
    }
    Ok(quoted.into())
}
