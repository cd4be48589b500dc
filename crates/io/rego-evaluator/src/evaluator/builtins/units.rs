//! `units.parse` and `units.parse_bytes`.

use super::{
    args::{Args, Defined, Outcome, Stop, number, require},
    fraction::{Fraction, with_point},
    numbers::big,
};

/// OPA's factor for `m` is the `f64` nearest to 0.001. This is its mantissa.
const MILLI: u64 = 0x10_624d_d2f1_a9fc;
const MILLI_EXPONENT: i64 = -62;
/// `units.parse` rounds a fraction to this many decimals.
const DECIMALS: usize = 10;
const MAX_EXPONENT_DIGITS: usize = 6;

fn parse_amount(amount: &str) -> Outcome<Fraction> {
    let (_, exponent) = amount.split_once(['e', 'E']).unwrap_or_default();
    require(exponent.trim_start_matches(['+', '-']).len() <= MAX_EXPONENT_DIGITS)?;
    Fraction::parse(amount)
}

/// Splits a quantity into its amount and its unit. An `e` without an exponent is the unit exa.
fn split(quantity: &str) -> (&str, &str) {
    let is_numeric = |c: char| c.is_ascii_digit() || c == '+' || c == '-';
    let starts_unit = |&(at, c): &(usize, char)| match c {
        'e' | 'E' => !quantity[at + 1..].starts_with(is_numeric),
        _ => !is_numeric(c) && c != '.',
    };
    let unit = quantity.char_indices().find(starts_unit);
    quantity.split_at(unit.map_or(quantity.len(), |(at, _)| at))
}

/// Returns the factor of a unit such as `k` or `gi`.
fn factor(unit: &str) -> Outcome<Fraction> {
    let (prefix, base) = match unit.as_bytes() {
        [] => return Ok(1.into()),
        [prefix] => (prefix, 1000_u64),
        [prefix, b'i'] => (prefix, 1024),
        _ => return Err(Stop::Undefined),
    };
    let power = b"kmgtpe".iter().position(|known| known == prefix);
    Ok(base.pow(power.defined()? as u32 + 1).into())
}

pub(super) fn parse(args: Args<'_>) -> Outcome {
    let quantity = args.text(0)?.replace('"', "");
    let (amount, unit) = split(&quantity);
    let factor = match unit {
        "m" => Fraction::from(MILLI).scaled(2, MILLI_EXPONENT),
        _ => factor(&unit.to_ascii_lowercase())?,
    };
    let total = parse_amount(amount)?.times(&factor);
    if let Some(whole) = total.to_integer() {
        return big(whole);
    }
    let sign = if total.is_negative() { "-" } else { "" };
    let scaled = total.abs().scaled(10, DECIMALS as i64);
    let digits = scaled.with_half().truncated().to_string();
    number(&format!("{sign}{}", with_point(&digits, DECIMALS)))
}

pub(super) fn parse_bytes(args: Args<'_>) -> Outcome {
    let quantity = super::unicode::lower(args.text(0)?).replace('"', "");
    let (amount, unit) = split(&quantity);
    let prefix = unit.strip_suffix('b').filter(|prefix| !prefix.is_empty());
    let factor = factor(prefix.unwrap_or(unit))?;
    let total = parse_amount(amount)?.to_float().times(&factor);
    big(total.to_float().truncated())
}
