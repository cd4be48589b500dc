//! The numbers of Rego. As in OPA, a number is decimal text. It keeps all its digits and its
//! spelling, and `1.50` equals `15e-1`.

use std::{cmp::Ordering, fmt, sync::Arc};

/// OPA rejects a number whose binary exponent exceeds 100,000. This is that limit in decimal.
pub(crate) const MAX_EXPONENT: u64 = 30_103;

#[derive(Clone, Debug)]
pub(crate) enum Number {
    /// One that is written with the fewest digits.
    Integer(i64),
    Written(Arc<str>),
}

/// A number as `0.digits` times a power of ten. The digits neither start nor end with a zero.
pub(crate) struct Scientific {
    pub(crate) is_negative: bool,
    pub(crate) digits: String,
    pub(crate) exponent: i64,
}

impl Scientific {
    /// Reads digits with an optional sign, point and exponent.
    pub(crate) fn parse(text: &str) -> Option<Scientific> {
        let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
        let unsigned = mantissa.strip_prefix(['+', '-']).unwrap_or(mantissa);
        let (whole, decimals) = unsigned.split_once('.').unwrap_or((unsigned, ""));
        let all = [whole, decimals].concat();
        if all.is_empty() || !all.bytes().all(|byte| byte.is_ascii_digit()) {
            return None;
        }
        let significant = all.trim_start_matches('0');
        let exponent = i64::from(exponent.parse::<i32>().ok()?);
        Some(Scientific {
            is_negative: mantissa.starts_with('-'),
            digits: significant.trim_end_matches('0').to_owned(),
            exponent: match significant {
                "" => 0,
                _ => exponent + significant.len() as i64 - decimals.len() as i64,
            },
        })
    }

    fn sign(&self) -> Ordering {
        match (self.digits.is_empty(), self.is_negative) {
            (true, _) => Ordering::Equal,
            (false, true) => Ordering::Less,
            (false, false) => Ordering::Greater,
        }
    }

    fn compare(&self, other: &Scientific) -> Ordering {
        let sizes = (self.exponent, &self.digits).cmp(&(other.exponent, &other.digits));
        let within_sign = if self.is_negative {
            sizes.reverse()
        } else {
            sizes
        };
        self.sign().cmp(&other.sign()).then(within_sign)
    }
}

impl Number {
    /// Returns `None` for a text that is no number, or whose exponent OPA rejects.
    pub(crate) fn parse(text: &str) -> Option<Number> {
        let is_shortest = text == "0" || !text.trim_start_matches('-').starts_with(['0', '+']);
        if let Some(integer) = text.parse().ok().filter(|_| is_shortest) {
            return Some(Number::Integer(integer));
        }
        let is_in_range = Scientific::parse(text)?.exponent.unsigned_abs() <= MAX_EXPONENT;
        (is_in_range || !text.contains(['e', 'E'])).then(|| Number::Written(text.into()))
    }

    /// Where OPA wants a position or a count, it takes `2` and `2.0`, but not `2e0`.
    pub(crate) fn to_i64(&self) -> Option<i64> {
        match self {
            Number::Integer(integer) => Some(*integer),
            Number::Written(text) => {
                let (whole, decimals) = text.split_once('.').unwrap_or((text, ""));
                let unsigned = text.trim_start_matches(['+', '-']);
                let is_whole = unsigned.len() <= 19 && decimals.bytes().all(|byte| byte == b'0');
                whole.parse().ok().filter(|_| is_whole)
            }
        }
    }

    /// Rounds to the nearest number that serde_json can hold, if there is one.
    pub(crate) fn to_json(&self) -> Option<serde_json::Number> {
        let text = self.to_string();
        let integer = text.parse().ok().and_then(serde_json::Number::from_i128);
        integer.or_else(|| serde_json::Number::from_f64(text.parse().ok()?))
    }
}

impl From<&serde_json::Number> for Number {
    fn from(number: &serde_json::Number) -> Number {
        match number.as_i64() {
            Some(integer) => Number::Integer(integer),
            None => Number::Written(number.to_string().into()),
        }
    }
}

impl fmt::Display for Number {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Number::Integer(integer) => integer.fmt(formatter),
            Number::Written(text) => text.fmt(formatter),
        }
    }
}

impl Ord for Number {
    fn cmp(&self, other: &Number) -> Ordering {
        if let (Number::Integer(left), Number::Integer(right)) = (self, other) {
            return left.cmp(right);
        }
        let parts = |number: &Number| Scientific::parse(&number.to_string());
        let both = parts(self).zip(parts(other));
        both.map_or(Ordering::Equal, |(left, right)| left.compare(&right))
    }
}

impl PartialOrd for Number {
    fn partial_cmp(&self, other: &Number) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Number {
    fn eq(&self, other: &Number) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Number {}
