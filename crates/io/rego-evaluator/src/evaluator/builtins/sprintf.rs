//! `sprintf`, with the verbs of Go's `fmt`, and values as text.

use super::{
    args::{Args, Defined, Outcome, Stop, items, spelling},
    unicode::quote,
};
use crate::evaluator::value::Value;

const RARE_FORMAT: Stop = Stop::Unsupported("does not have this combination of verb and flags");
const MAX_WIDTH: usize = 10_000;

/// Writes a value in the syntax of Rego.
pub(crate) fn to_rego(value: &Value) -> String {
    let listed = || {
        let items = items(value).unwrap_or_default();
        Vec::from_iter(items.into_iter().map(to_rego)).join(", ")
    };
    match value {
        Value::Null => "null".to_owned(),
        Value::Bool(truth) => truth.to_string(),
        Value::Number(number) => number.to_string(),
        Value::String(text) => quote(text),
        Value::Array(_) => format!("[{}]", listed()),
        Value::Set(items) if items.is_empty() => "set()".to_owned(),
        Value::Set(_) => format!("{{{}}}", listed()),
        Value::Object(fields) => {
            let field = |(key, value)| format!("{}: {}", to_rego(key), to_rego(value));
            format!(
                "{{{}}}",
                Vec::from_iter(fields.iter().map(field)).join(", ")
            )
        }
    }
}

/// A value as OPA passes it to Go.
enum Operand {
    Integer(i64),
    /// The digits of an integer beyond 64 bits.
    Large(String),
    Float(f64),
    Text(String),
}

impl Operand {
    fn of(value: &Value) -> Operand {
        match (value, spelling(value)) {
            (Value::String(text), _) => Operand::Text(text.to_string()),
            (_, Ok(digits)) if digits.contains(['.', 'e', 'E']) => match digits.parse::<f64>() {
                Ok(float) if float.is_finite() => Operand::Float(float),
                _ => Operand::Text(digits),
            },
            (_, Ok(digits)) => digits
                .parse()
                .map_or(Operand::Large(digits), Operand::Integer),
            _ => Operand::Text(to_rego(value)),
        }
    }

    fn go_type(&self) -> &'static str {
        match self {
            Operand::Integer(_) => "int64",
            Operand::Large(_) => "*big.Int",
            Operand::Float(_) => "float64",
            Operand::Text(_) => "string",
        }
    }
}

/// What stands between `%` and the end of a verb.
#[derive(Clone, Copy, Default)]
struct Directive<'a> {
    flags: &'a str,
    width: usize,
    precision: Option<usize>,
    /// The number of the operand, as in `%[2]s`.
    index: Option<usize>,
    /// It is `None` at the end of the format.
    verb: Option<char>,
}

fn take<'a>(rest: &mut &'a str, fits: fn(char) -> bool) -> &'a str {
    let (taken, after) = rest.split_at(rest.find(|c| !fits(c)).unwrap_or(rest.len()));
    *rest = after;
    taken
}

fn take_number(rest: &mut &str) -> Outcome<usize> {
    match take(rest, |c| c.is_ascii_digit()) {
        "" => Ok(0),
        digits => {
            let number = digits.parse().ok().filter(|number| *number <= MAX_WIDTH);
            number.ok_or(Stop::Unsupported("takes a width of at most 10,000"))
        }
    }
}

impl<'a> Directive<'a> {
    fn read(rest: &mut &'a str) -> Outcome<Self> {
        let mut directive = Directive {
            flags: take(rest, |c| "+-# 0".contains(c)),
            width: take_number(rest)?,
            ..Directive::default()
        };
        if let Some(after) = rest.strip_prefix('.').filter(|after| !after.is_empty()) {
            *rest = after;
            directive.precision = Some(take_number(rest)?);
        }
        if let Some(after) = rest.strip_prefix('[') {
            *rest = after;
            directive.index = Some(take_number(rest)?);
            *rest = rest.strip_prefix(']').ok_or(RARE_FORMAT)?;
            if !rest.starts_with(|c: char| c.is_ascii_alphabetic()) {
                return Err(RARE_FORMAT);
            }
        }
        let mut chars = rest.chars();
        directive.verb = chars.next();
        *rest = chars.as_str();
        let is_rare = match directive.verb {
            Some('*' | 'U' | 'O' | 'p' | 'w') => true,
            Some('x' | 'X') => directive.has(' '),
            Some('q') => directive.has('#') || directive.has('+'),
            _ => directive.has('#'),
        };
        if is_rare {
            Err(RARE_FORMAT)
        } else {
            Ok(directive)
        }
    }

    fn has(&self, flag: char) -> bool {
        self.flags.contains(flag)
    }

    fn pads_with_zeros(&self) -> bool {
        self.has('0') && !self.has('-')
    }

    fn pad(&self, text: &str, with_zeros: bool) -> String {
        let filler = if with_zeros { "0" } else { " " };
        let padding = filler.repeat(self.width.saturating_sub(text.chars().count()));
        if self.has('-') {
            format!("{text}{padding}")
        } else {
            padding + text
        }
    }

    fn sign(&self, is_negative: bool) -> &'static str {
        if is_negative {
            "-"
        } else if self.has('+') && self.verb != Some('v') {
            "+"
        } else if self.has(' ') {
            " "
        } else {
            ""
        }
    }

    fn hexadecimal_prefix(&self, verb: char) -> &'static str {
        match verb {
            'x' if self.has('#') => "0x",
            'X' if self.has('#') => "0X",
            _ => "",
        }
    }

    fn integer(&self, verb: char, integer: i64) -> Option<String> {
        let magnitude = integer.unsigned_abs();
        let digits = match verb {
            'v' | 'd' => magnitude.to_string(),
            'b' => format!("{magnitude:b}"),
            'o' => format!("{magnitude:o}"),
            'x' => format!("{magnitude:x}"),
            'X' => format!("{magnitude:X}"),
            'c' => {
                let c = u32::try_from(integer).ok().and_then(char::from_u32);
                let c = c.unwrap_or(char::REPLACEMENT_CHARACTER);
                return Some(self.pad(&c.to_string(), self.pads_with_zeros()));
            }
            _ => return None,
        };
        let sign = self.sign(integer < 0);
        let least = match self.precision {
            Some(0) if integer == 0 => return Some(self.pad("", false)),
            Some(least) => least,
            None if self.pads_with_zeros() => self.width.saturating_sub(sign.len()),
            None => 0,
        };
        let prefix = self.hexadecimal_prefix(verb);
        Some(self.pad(&format!("{sign}{prefix}{digits:0>least$}"), false))
    }

    fn float(&self, verb: char, float: f64) -> Option<String> {
        let magnitude = float.abs();
        let decimals = self.precision.unwrap_or(6);
        let mut digits = match verb {
            'f' | 'F' => format!("{magnitude:.decimals$}"),
            'e' | 'E' => with_go_exponent(&format!("{magnitude:.decimals$e}")),
            'v' | 'g' | 'G' => general(magnitude, self.precision),
            _ => return None,
        };
        if verb.is_ascii_uppercase() {
            digits.make_ascii_uppercase();
        }
        let sign = self.sign(float.is_sign_negative());
        let least = match self.pads_with_zeros() {
            true => self.width.saturating_sub(sign.len()),
            false => 0,
        };
        Some(self.pad(&format!("{sign}{digits:0>least$}"), false))
    }

    fn text(&self, verb: char, text: &str) -> Option<String> {
        let most = self.precision.unwrap_or(usize::MAX);
        let cut = || String::from_iter(text.chars().take(most));
        let written = match verb {
            'v' | 's' => cut(),
            'q' => quote(&cut()),
            'x' | 'X' => {
                let mut digits = hex::encode(&text.as_bytes()[..most.min(text.len())]);
                if verb == 'X' {
                    digits.make_ascii_uppercase();
                }
                if !digits.is_empty() {
                    digits.insert_str(0, self.hexadecimal_prefix(verb));
                }
                digits
            }
            _ => return None,
        };
        Some(self.pad(&written, self.pads_with_zeros()))
    }

    fn write(&self, verb: char, operand: &Operand) -> Outcome<String> {
        let is_plain = self.flags.is_empty() && self.precision.is_none();
        let written = match (operand, verb) {
            (_, 'T') => self.text('s', operand.go_type()),
            (Operand::Large(digits), 'v' | 'd' | 's') if is_plain => Some(self.pad(digits, false)),
            (Operand::Large(_), _)
            | (Operand::Integer(_), 'q')
            | (Operand::Float(_), 'b' | 'x' | 'X') => return Err(RARE_FORMAT),
            (Operand::Integer(integer), _) => self.integer(verb, *integer),
            (Operand::Float(float), _) => self.float(verb, *float),
            (Operand::Text(text), _) => self.text(verb, text),
        };
        match written {
            Some(written) => Ok(written),
            None => Ok(format!("%!{verb}({})", self.with_type(operand)?)),
        }
    }

    /// Writes an operand as Go does where it fits no verb.
    fn with_type(&self, operand: &Operand) -> Outcome<String> {
        let written = self.write('v', operand)?;
        Ok(format!("{}={written}", operand.go_type()))
    }
}

/// Splits Rust's `1.5e7` into its digits and its exponent.
fn split_exponent(scientific: &str) -> (&str, i32) {
    let (digits, exponent) = scientific.split_once('e').unwrap_or((scientific, "0"));
    (digits, exponent.parse().unwrap_or_default())
}

fn with_go_exponent(scientific: &str) -> String {
    let (digits, exponent) = split_exponent(scientific);
    format!("{digits}e{exponent:+03}")
}

/// The verb `%g`, whose precision is the number of significant digits.
fn general(magnitude: f64, precision: Option<usize>) -> String {
    let significant = precision.map(|digits| digits.max(1));
    let scientific = match significant {
        Some(digits) => format!("{magnitude:.*e}", digits - 1),
        None => format!("{magnitude:e}"),
    };
    let (mantissa, exponent) = split_exponent(&scientific);
    let trimmed = |digits: &str| match digits.contains('.') {
        true => digits
            .trim_end_matches('0')
            .trim_end_matches('.')
            .to_owned(),
        false => digits.to_owned(),
    };
    if exponent < -4 || exponent >= significant.unwrap_or(6) as i32 {
        return format!("{}e{exponent:+03}", trimmed(mantissa));
    }
    match significant {
        Some(digits) => {
            let decimals = (digits as i32 - 1 - exponent) as usize;
            trimmed(&format!("{magnitude:.decimals$}"))
        }
        None => magnitude.to_string(),
    }
}

pub(super) fn check(args: Args<'_>) -> Outcome<()> {
    let mut rest = args.text(0)?;
    loop {
        rest = rest.split_once('%').defined()?.1;
        Directive::read(&mut rest)?;
    }
}

pub(super) fn sprintf(args: Args<'_>) -> Outcome {
    let mut rest = args.text(0)?;
    let operands = Vec::from_iter(args.array(1)?.iter().map(Operand::of));
    let mut out = String::new();
    let mut next = 0;
    let mut has_index = false;
    while let Some((before, after)) = rest.split_once('%') {
        out += before;
        rest = after;
        let directive = Directive::read(&mut rest)?;
        has_index |= directive.index.is_some();
        match (directive.verb, directive.index) {
            (None, _) => out += "%!(NOVERB)",
            (Some('%'), _) => out.push('%'),
            (Some(verb), Some(index)) if !(1..=operands.len()).contains(&index) => {
                out += &format!("%!{verb}(BADINDEX)");
            }
            (Some(verb), index) => {
                next = index.map_or(next, |index| index - 1);
                match operands.get(next) {
                    Some(operand) => out += &directive.write(verb, operand)?,
                    None => out += &format!("%!{verb}(MISSING)"),
                }
                next += 1;
            }
        }
    }
    out += rest;
    if !has_index && next < operands.len() {
        let plain = Directive::default();
        let extra = operands[next..].iter().map(|it| plain.with_type(it));
        out += &format!(
            "%!(EXTRA {})",
            extra.collect::<Outcome<Vec<_>>>()?.join(", ")
        );
    }
    Ok(out.into())
}
