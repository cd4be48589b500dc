//! `printf`: the verbs `%s %v %d %q %%` with width, precision and the flags `-` and `0`.
//!
//! As in Go, arguments that do not fit are no error: the result tells of them (`%!d(string=a)`).

use super::{Cause, MAX_BYTES, check_size, unsupported, value::Value};

/// From a `%` to its verb.
struct Directive {
    left: bool,
    zeros: bool,
    width: usize,
    precision: Option<usize>,
    /// `None` when the format ends before it.
    verb: Option<char>,
}

/// Refuses a format with what only Go knows.
pub(super) fn check(mut format: &str) -> Result<(), Cause> {
    while let Some((_, rest)) = format.split_once('%') {
        format = Directive::read(rest)?.1;
    }
    Ok(())
}

pub(super) fn printf(mut format: &str, arguments: &[Value]) -> Result<String, Cause> {
    let mut out = String::new();
    let mut arguments = arguments.iter();
    let mut add =
        |text: &str| check_size("the value", out.len() + text.len()).map(|()| out.push_str(text));
    while let Some((text, rest)) = format.split_once('%') {
        let (directive, rest) = Directive::read(rest)?;
        add(text)?;
        add(&match directive.verb {
            None => "%!(NOVERB)".to_owned(),
            Some('%') => "%".to_owned(),
            Some(verb) => arguments.next().map_or_else(
                || format!("%!{verb}(MISSING)"),
                |value| directive.show(verb, value),
            ),
        })?;
        format = rest;
    }
    add(format)?;
    let extra = arguments.len();
    for (i, value) in arguments.enumerate() {
        add(&format!(
            "{}{}={value}{}",
            if i == 0 { "%!(EXTRA " } else { ", " },
            value.type_name(),
            if i + 1 == extra { ")" } else { "" }
        ))?;
    }
    Ok(out)
}

/// Splits off the characters in front that fit.
fn leading(text: &str, fits: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|c| !fits(c)).unwrap_or(text.len()))
}

/// A width or a precision, 0 when there is none, and what follows it.
fn number(text: &str) -> Result<(usize, &str), Cause> {
    let (digits, rest) = leading(text, |c| c.is_ascii_digit());
    let number = if digits.is_empty() {
        Some(0)
    } else {
        digits.parse().ok().filter(|n| *n <= MAX_BYTES)
    };
    Ok((
        number.ok_or_else(|| Cause::TooWide {
            digits: digits.to_owned(),
        })?,
        rest,
    ))
}

impl Directive {
    /// From after the `%`; also gives what follows it.
    fn read(text: &str) -> Result<(Self, &str), Cause> {
        let (flags, rest) = leading(text, |c| matches!(c, '-' | '0'));
        let (width, rest) = number(rest)?;
        let precision = rest.strip_prefix('.').map(number).transpose()?;
        let mut rest = precision.map_or(rest, |(_, rest)| rest).chars();
        let verb = rest.next();
        if let Some(other) = verb.filter(|v| !"svdq%".contains(*v)) {
            return Err(unsupported(&format!("%{other}")));
        }
        let left = flags.contains('-');
        Ok((
            Directive {
                left,
                zeros: !left && flags.contains('0'),
                width,
                precision: precision.map(|(n, _)| n),
                verb,
            },
            rest.as_str(),
        ))
    }

    fn show(&self, verb: char, value: &Value) -> String {
        let cut = |text: &str| {
            text.chars()
                .take(self.precision.unwrap_or(usize::MAX))
                .collect::<String>()
        };
        match (verb, value, value.integer()) {
            ('s' | 'v', Value::Text(text), _) => self.pad(&cut(text), self.zeros),
            ('q', Value::Text(text), _) => self.pad(&crate::quote(&cut(text)), self.zeros),
            ('v', Value::Truth(truth), _) => self.pad(&truth.to_string(), self.zeros),
            ('d' | 'v', _, Some(n)) => self.pad(&self.digits(n), false),
            ('q', _, Some(n)) => self.pad(&character(n), self.zeros),
            _ => format!("%!{verb}({}={})", value.type_name(), self.show('v', value)),
        }
    }

    /// Zeros come after the sign; the precision says how many digits there are at least.
    fn digits(&self, n: i64) -> String {
        let sign = if n < 0 { "-" } else { "" };
        match self.precision.unwrap_or(if self.zeros {
            self.width.saturating_sub(sign.len()).max(1)
        } else {
            1
        }) {
            0 if n == 0 => String::new(),
            count => format!("{sign}{:0count$}", n.unsigned_abs()),
        }
    }

    fn pad(&self, text: &str, zeros: bool) -> String {
        let fill =
            if zeros { "0" } else { " " }.repeat(self.width.saturating_sub(text.chars().count()));
        if self.left {
            format!("{text}{fill}")
        } else {
            format!("{fill}{text}")
        }
    }
}

/// `%q` of a number.
fn character(code: i64) -> String {
    match u32::try_from(code)
        .ok()
        .and_then(char::from_u32)
        .unwrap_or(char::REPLACEMENT_CHARACTER)
    {
        '\'' => r"'\''".to_owned(),
        '"' => "'\"'".to_owned(),
        c => crate::quote(&c.to_string()).replace('"', "'"),
    }
}
