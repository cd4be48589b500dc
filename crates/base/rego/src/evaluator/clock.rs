//! The built-ins `time.*`. Ikada has no table of time zones, so with another zone than UTC they
//! fail the evaluation.

use super::builtins::{Function, text};
use ikada_model::GoDuration;
use regorus::Value;
use std::cell::Cell;
use time::{Date, Duration, Month, OffsetDateTime, format_description::well_known::Rfc3339};

thread_local! {
    /// All rules of one decision see the same time.
    static NOW: Cell<i64> = const { Cell::new(0) };
}

pub(super) const FUNCTIONS: &[(&str, u8, Function)] = &[
    ("time.now_ns", 0, |_| Some(now().into())),
    ("time.parse_rfc3339_ns", 1, |args| {
        nanos(OffsetDateTime::parse(text(args, 0)?, &Rfc3339).ok()?)
    }),
    ("time.parse_duration_ns", 1, |args| {
        Some(GoDuration::parse(text(args, 0)?).ok()?.nanos().into())
    }),
    ("time.date", 1, |args| {
        instant(args).map(|at| numbers([at.year(), u8::from(at.month()).into(), at.day().into()]))
    }),
    ("time.clock", 1, |args| {
        instant(args).map(|at| numbers([at.hour(), at.minute(), at.second()].map(i32::from)))
    }),
    ("time.weekday", 1, |args| {
        Some(instant(args)?.weekday().to_string().into())
    }),
    ("time.add_date", 4, add_date),
];

/// The functions whose argument may name a time zone.
pub(super) const WITH_ZONE: [&str; 3] = ["time.date", "time.clock", "time.weekday"];

/// Whether an argument names a time zone other than UTC.
pub(super) fn has_other_zone(args: &[Value]) -> bool {
    args.first()
        .and_then(|time| time.as_array().ok()?.get(1))
        .is_some_and(|zone| *zone != "UTC".into() && *zone != "".into())
}

pub(super) fn start() {
    NOW.set(
        OffsetDateTime::now_utc()
            .unix_timestamp_nanos()
            .try_into()
            .unwrap_or(i64::MAX),
    );
}

pub(super) fn now() -> i64 {
    NOW.get()
}

fn numbers(all: [i32; 3]) -> Value {
    Value::from(Vec::from(all.map(Value::from)))
}

fn nanos(at: OffsetDateTime) -> Option<Value> {
    i64::try_from(at.unix_timestamp_nanos())
        .ok()
        .map(Value::from)
}

fn instant(args: &[Value]) -> Option<OffsetDateTime> {
    let given = args.first()?;
    OffsetDateTime::from_unix_timestamp_nanos(
        given
            .as_array()
            .map_or(Some(given), |pair| pair.first())?
            .as_i64()
            .ok()?
            .into(),
    )
    .ok()
}

/// As in Go, a day beyond the end of a month falls into the next one.
fn add_date(args: &[Value]) -> Option<Value> {
    let amount = |at: usize| args.get(at)?.as_i32().ok().map(i64::from);
    let at = instant(args)?;
    let months =
        (i64::from(at.year()) + amount(1)?) * 12 + i64::from(u8::from(at.month())) - 1 + amount(2)?;
    let first = Date::from_calendar_date(
        months.div_euclid(12).try_into().ok()?,
        Month::January.nth_next(months.rem_euclid(12) as u8),
        1,
    )
    .ok()?;
    nanos(at.replace_date(first.checked_add(Duration::days(i64::from(at.day()) - 1 + amount(3)?))?))
}
