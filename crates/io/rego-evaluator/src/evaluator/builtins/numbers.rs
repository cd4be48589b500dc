//! Arithmetic, `bits.*`, `numbers.*` and conversions of numbers. Integers are exact at any size.

use super::{
    args::{Args, Defined, Outcome, Stop, array, integer, limit_items, number, require, spelling},
    collections,
    fraction::{Fraction, PRECISION},
};
use crate::evaluator::value::Value;
use num_bigint::BigInt;

/// The most bits by which `bits.lsh` shifts.
const MAX_SHIFT: u32 = 1 << 16;

pub(super) fn big(integer: BigInt) -> Outcome {
    match i64::try_from(&integer) {
        Ok(small) => Ok(small.into()),
        Err(_) => number(&integer.to_string()),
    }
}

/// Combines numbers: exactly if all are integers, and otherwise with rounding after each step.
fn fold(
    start: Fraction,
    terms: &[Fraction],
    step: fn(&Fraction, &Fraction) -> Fraction,
    precision: i64,
) -> Outcome {
    let is_integer = |term: &Fraction| term.to_integer().is_some();
    if is_integer(&start) && terms.iter().all(is_integer) {
        let total = terms.iter().fold(start, |total, term| step(&total, term));
        return big(total.truncated());
    }
    let rounded =
        |total: Fraction, term: &Fraction| step(&total.rounded(precision), &term.to_float());
    terms.iter().fold(start, rounded).to_shortest(precision)
}

fn fraction(args: Args<'_>, at: usize) -> Outcome<Fraction> {
    Fraction::of(args.value(at)?)
}

/// Returns the result for two integers of 64 bits, unless it overflows.
fn small(args: Args<'_>, operation: fn(i64, i64) -> Option<i64>) -> Option<Value> {
    operation(args.integer(0).ok()?, args.integer(1).ok()?).map(Value::from)
}

pub(super) fn plus(args: Args<'_>) -> Outcome {
    match small(args, i64::checked_add) {
        Some(sum) => Ok(sum),
        None => fold(
            fraction(args, 0)?,
            &[fraction(args, 1)?],
            Fraction::plus,
            PRECISION,
        ),
    }
}

pub(super) fn minus(args: Args<'_>) -> Outcome {
    if args.set(0).is_ok() {
        return collections::difference(args);
    }
    if let Some(difference) = small(args, i64::checked_sub) {
        return Ok(difference);
    }
    let negated = fraction(args, 1)?.negated();
    fold(fraction(args, 0)?, &[negated], Fraction::plus, PRECISION)
}

/// Go's floats give a zero the sign of its factors, and OPA writes it.
fn with_sign_of_zero(result: Value, factors: &[&Value]) -> Outcome {
    let is_negative = |factor: &&&Value| spelling(factor).is_ok_and(|it| it.starts_with('-'));
    match result == 0.into() && factors.iter().filter(is_negative).count() % 2 == 1 {
        true => number("-0"),
        false => Ok(result),
    }
}

fn multiply_all(factors: &[&Value], precision: i64) -> Outcome {
    let terms = fractions(factors)?;
    let product = fold(1.into(), &terms, Fraction::times, precision)?;
    match terms.iter().all(|term| term.to_integer().is_some()) {
        true => Ok(product),
        false => with_sign_of_zero(product, factors),
    }
}

pub(super) fn multiply(args: Args<'_>) -> Outcome {
    match small(args, i64::checked_mul) {
        Some(product) => Ok(product),
        None => multiply_all(&[args.value(0)?, args.value(1)?], PRECISION),
    }
}

pub(super) fn divide(args: Args<'_>) -> Outcome {
    let exact =
        |left: i64, right| (left != 0 && left.checked_rem(right)? == 0).then(|| left / right);
    if let Some(quotient) = small(args, exact) {
        return Ok(quotient);
    }
    let inverse = fraction(args, 1)?.to_float().inverse().defined()?;
    let quotient = fraction(args, 0)?
        .to_float()
        .times(&inverse)
        .to_shortest(PRECISION)?;
    with_sign_of_zero(quotient, &[args.value(0)?, args.value(1)?])
}

pub(super) fn remainder(args: Args<'_>) -> Outcome {
    if let Some(rest) = small(args, i64::checked_rem) {
        return Ok(rest);
    }
    let divisor = args.big_integer(1)?;
    require(divisor != BigInt::ZERO)?;
    big(args.big_integer(0)? % divisor)
}

fn fractions(items: &[&Value]) -> Outcome<Vec<Fraction>> {
    items.iter().map(|item| Fraction::of(item)).collect()
}

pub(super) fn sum(args: Args<'_>) -> Outcome {
    let items = args.items(0)?;
    let add = |sum: i64, item: &&Value| sum.checked_add(integer(item).ok()?);
    match items.iter().try_fold(0, add) {
        Some(sum) => Ok(sum.into()),
        None => fold(0.into(), &fractions(&items)?, Fraction::plus, PRECISION),
    }
}

/// Only here does OPA round to the digits of an `f64`.
pub(super) fn product(args: Args<'_>) -> Outcome {
    multiply_all(&args.items(0)?, f64::MANTISSA_DIGITS.into())
}

pub(super) fn abs(args: Args<'_>) -> Outcome {
    match args.integer(0).ok().and_then(i64::checked_abs) {
        Some(small) => Ok(small.into()),
        None => fraction(args, 0)?.abs().to_shortest(PRECISION),
    }
}

pub(super) fn round(args: Args<'_>) -> Outcome {
    let given = fraction(args, 0)?.to_float();
    big(given.with_half().to_float().truncated())
}

/// Rounds up or down. OPA takes the sign from the integer part, so it treats a number between -1
/// and 0 as a positive one.
fn round_towards(args: Args<'_>, step: i8) -> Outcome {
    let given = fraction(args, 0)?.to_float();
    let whole = given.truncated();
    let is_done = given.to_integer().is_some() || (whole < BigInt::ZERO) == (step > 0);
    big(if is_done { whole } else { whole + step })
}

pub(super) fn ceil(args: Args<'_>) -> Outcome {
    round_towards(args, 1)
}

pub(super) fn floor(args: Args<'_>) -> Outcome {
    round_towards(args, -1)
}

pub(super) fn bitwise(args: Args<'_>, operation: fn(BigInt, BigInt) -> BigInt) -> Outcome {
    big(operation(args.big_integer(0)?, args.big_integer(1)?))
}

pub(super) fn shift(args: Args<'_>, operation: fn(BigInt, u32) -> BigInt) -> Outcome {
    let given = args.big_integer(0)?;
    big(operation(given, shift_count(args)?))
}

pub(super) fn check_shift(args: Args<'_>) -> Outcome<()> {
    shift_count(args).map(drop)
}

fn shift_count(args: Args<'_>) -> Outcome<u32> {
    let count = args.big_integer(1)?;
    require(count >= BigInt::ZERO)?;
    u32::try_from(count)
        .ok()
        .filter(|count| *count <= MAX_SHIFT)
        .ok_or(Stop::Unsupported("shifts by at most 65,536 bits"))
}

pub(super) fn range(args: Args<'_>, step: BigInt) -> Outcome {
    let first = args.big_integer(0)?;
    let distance = args.big_integer(1)? - &first;
    require(step > BigInt::ZERO)?;
    let steps = u128::try_from(distance.magnitude() / step.magnitude()).unwrap_or(u128::MAX);
    limit_items(steps)?;
    let step = if distance < BigInt::ZERO { -step } else { step };
    let items = (0..=steps).map(|at| big(&first + &step * at));
    Ok(array(items.collect::<Outcome<Vec<_>>>()?))
}

pub(super) fn format_int(args: Args<'_>) -> Outcome {
    let given = fraction(args, 0)?;
    let base: u32 = spelling(args.value(1)?)?.parse().defined()?;
    require([2, 8, 10, 16].contains(&base))?;
    let digits = spelling(args.value(0)?)?.parse::<BigInt>();
    let whole = digits.unwrap_or_else(|_| given.to_float().truncated());
    Ok(whole.to_str_radix(base).into())
}

pub(super) fn to_number(args: Args<'_>) -> Outcome {
    match args.value(0)? {
        Value::Null => Ok(0.into()),
        Value::Bool(truth) => Ok(i64::from(*truth).into()),
        given @ Value::Number(_) => Ok(given.clone()),
        Value::String(text) => {
            let unsigned = text.trim_start_matches(['+', '-']).to_ascii_lowercase();
            if unsigned.starts_with("0x") && unsigned.contains('p') {
                return Err(Stop::Unsupported("does not read hexadecimal fractions"));
            }
            require(text.replace('_', "").parse().is_ok_and(f64::is_finite))?;
            if text.contains('_') {
                return Err(Stop::Unsupported("does not read digits with underscores"));
            }
            number(text)
        }
        _ => Err(Stop::Undefined),
    }
}
