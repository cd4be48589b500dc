//! Exact arithmetic. OPA keeps a number as decimal text. It computes with a fraction by rounding
//! it to 64 binary digits, and writes the shortest text that identifies the result.

use super::args::{Defined, Outcome, Stop, number, spelling};
use crate::evaluator::{
    number::{MAX_EXPONENT, Scientific},
    value::Value,
};
use num_bigint::{BigInt, Sign};
use std::cmp::Ordering;

/// The binary digits that Go's `big.Float` has by default.
pub(super) const PRECISION: i64 = 64;

#[derive(Clone)]
pub(super) struct Fraction {
    numerator: BigInt,
    /// It is positive.
    denominator: BigInt,
}

impl<T: Into<BigInt>> From<T> for Fraction {
    fn from(integer: T) -> Self {
        Fraction {
            numerator: integer.into(),
            denominator: 1.into(),
        }
    }
}

impl Fraction {
    pub(super) fn of(value: &Value) -> Outcome<Self> {
        Self::parse(&spelling(value)?)
    }

    /// Reads digits with an optional sign, point and exponent.
    pub(super) fn parse(text: &str) -> Outcome<Self> {
        let parts = Scientific::parse(text).defined()?;
        if parts.exponent.unsigned_abs() > MAX_EXPONENT {
            return Err(Stop::Unsupported("computes with at most 30,103 digits"));
        }
        let digits: BigInt = parts.digits.parse().unwrap_or_default();
        let signed = if parts.is_negative { -digits } else { digits };
        Ok(Self::from(signed).scaled(10, parts.exponent - parts.digits.len() as i64))
    }

    /// Multiplies by a power of the base.
    pub(super) fn scaled(mut self, base: u8, exponent: i64) -> Self {
        let factor = BigInt::from(base).pow(exponent.unsigned_abs() as u32);
        if exponent < 0 {
            self.denominator *= factor;
        } else {
            self.numerator *= factor;
        }
        self
    }

    pub(super) fn is_negative(&self) -> bool {
        self.numerator.sign() == Sign::Minus
    }

    pub(super) fn to_integer(&self) -> Option<BigInt> {
        (&self.numerator % &self.denominator == BigInt::ZERO).then(|| self.truncated())
    }

    /// Rounds towards zero.
    pub(super) fn truncated(&self) -> BigInt {
        &self.numerator / &self.denominator
    }

    /// Adds a half away from zero.
    pub(super) fn with_half(&self) -> Self {
        let half = Self::from(if self.is_negative() { -1 } else { 1 }).scaled(2, -1);
        self.plus(&half)
    }

    pub(super) fn negated(&self) -> Self {
        self.times(&Self::from(-1))
    }

    pub(super) fn abs(&self) -> Self {
        self.times(&Self::from(if self.is_negative() { -1 } else { 1 }))
    }

    pub(super) fn plus(&self, other: &Self) -> Self {
        Fraction {
            numerator: &self.numerator * &other.denominator + &other.numerator * &self.denominator,
            denominator: &self.denominator * &other.denominator,
        }
    }

    pub(super) fn times(&self, other: &Self) -> Self {
        Fraction {
            numerator: &self.numerator * &other.numerator,
            denominator: &self.denominator * &other.denominator,
        }
    }

    /// Returns `None` for zero.
    pub(super) fn inverse(&self) -> Option<Self> {
        let sign = self.numerator.sign();
        (sign != Sign::NoSign).then(|| Fraction {
            numerator: BigInt::from_biguint(sign, self.denominator.magnitude().clone()),
            denominator: self.numerator.magnitude().clone().into(),
        })
    }

    /// Rounds to the nearest number of 64 binary digits.
    pub(super) fn to_float(&self) -> Self {
        self.rounded(PRECISION)
    }

    pub(super) fn rounded(&self, precision: i64) -> Self {
        let (mantissa, exponent) = self.abs().binary(precision);
        let sign = if self.is_negative() { -1 } else { 1 };
        Self::from(mantissa * sign).scaled(2, exponent)
    }

    /// Returns the number with the fewest decimal digits that has the same binary digits.
    pub(super) fn to_shortest(&self, precision: i64) -> Outcome {
        let (mantissa, exponent) = self.abs().binary(precision);
        if mantissa == BigInt::ZERO {
            return Ok(0.into());
        }
        let halves = |more: i8| Self::from(&mantissa * 2 + more).scaled(2, exponent - 1);
        // A tie is read as the even mantissa.
        let is_before = |left: &Self, right: &Self| match left.compare(right) {
            Ordering::Equal => !mantissa.bit(0),
            order => order.is_lt(),
        };
        // It starts just above the first digit. 30,103 / 100,000 is the logarithm of 2.
        let mut place = (exponent + precision) * 30_103 / 100_000 + 1;
        let digits = loop {
            let scaled = |more| halves(more).scaled(10, -place);
            let down = scaled(0).truncated();
            let up: BigInt = &down + 1;
            let may_round_down = is_before(&scaled(-1), &down.clone().into());
            let may_round_up = is_before(&up.clone().into(), &scaled(1));
            match (may_round_down, may_round_up) {
                (true, true) => break scaled(0).nearest(),
                (true, false) => break down,
                (false, true) => break up,
                (false, false) => place -= 1,
            }
        };
        let sign = if self.is_negative() { "-" } else { "" };
        let written = format!("{sign}{}", decimal(&digits.to_string(), place));
        number(&written).map_err(|_| Stop::Unsupported("computes with at most 30,103 digits"))
    }

    fn compare(&self, other: &Self) -> Ordering {
        (&self.numerator * &other.denominator).cmp(&(&other.numerator * &self.denominator))
    }

    /// Rounds a number that is not negative to an integer, and a tie to the even one.
    fn nearest(&self) -> BigInt {
        let down = self.truncated();
        let twice_the_rest: BigInt = &self.numerator % &self.denominator * 2;
        match twice_the_rest.cmp(&self.denominator) {
            Ordering::Less => down,
            Ordering::Equal if !down.bit(0) => down,
            _ => down + 1,
        }
    }

    /// Returns the rounded mantissa and the binary exponent of a number that is not negative.
    fn binary(&self, precision: i64) -> (BigInt, i64) {
        let bits = self.numerator.bits() as i64 - self.denominator.bits() as i64;
        let mantissa = |exponent: i64| self.clone().scaled(2, -exponent).nearest();
        let mut exponent = bits - precision;
        while mantissa(exponent).bits() as i64 > precision {
            exponent += 1;
        }
        (mantissa(exponent), exponent)
    }
}

/// Writes digits, of which the last has this power of ten, as OPA does: an integer in full, and a
/// fraction as with Go's `%g`.
fn decimal(digits: &str, place: i64) -> String {
    let first = digits.len() as i64 + place - 1;
    if place >= 0 {
        format!("{digits}{}", "0".repeat(place as usize))
    } else if !(-4..6).contains(&first) {
        let (whole, decimals) = digits.split_at(1);
        let point = if decimals.is_empty() { "" } else { "." };
        format!("{whole}{point}{decimals}e{first:+03}")
    } else {
        with_point(digits, place.unsigned_abs() as usize)
    }
}

/// Writes digits with a point before the last ones.
pub(super) fn with_point(digits: &str, decimals: usize) -> String {
    let padded = "0".repeat((decimals + 1).saturating_sub(digits.len())) + digits;
    let (whole, decimals) = padded.split_at(padded.len() - decimals);
    format!("{whole}.{decimals}")
}
