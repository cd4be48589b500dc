//! Go's layouts of times, which show how `Mon Jan 2 15:04:05 MST 2006` would be written.

use super::args::{Args, Defined, Outcome, Stop, require};
use time::{Date, Duration, Month, OffsetDateTime, Time, Weekday};

const NO_DAY_OF_YEAR: Stop = Stop::Unsupported("does not read the day of the year");

const NAMED: [(&str, &str); 10] = [
    ("ANSIC", "Mon Jan _2 15:04:05 2006"),
    ("UnixDate", "Mon Jan _2 15:04:05 MST 2006"),
    ("RubyDate", "Mon Jan 02 15:04:05 -0700 2006"),
    ("RFC822", "02 Jan 06 15:04 MST"),
    ("RFC822Z", "02 Jan 06 15:04 -0700"),
    ("RFC850", "Monday, 02-Jan-06 15:04:05 MST"),
    ("RFC1123", "Mon, 02 Jan 2006 15:04:05 MST"),
    ("RFC1123Z", "Mon, 02 Jan 2006 15:04:05 -0700"),
    ("RFC3339", "2006-01-02T15:04:05Z07:00"),
    ("RFC3339Nano", "2006-01-02T15:04:05.999999999Z07:00"),
];

#[derive(Clone, Copy, PartialEq)]
enum Field {
    Year,
    Month,
    MonthName,
    Day,
    DayOfYear,
    Weekday,
    Hour,
    Hour12,
    Meridiem,
    Minute,
    Second,
    Fraction,
    ZoneName,
    Offset,
    Literal,
}

/// How each field can be written. Of two that start alike, the longer one is first.
const FIELDS: [(Field, &[&str]); 14] = [
    (Field::Literal, &["_2006"]),
    (Field::Year, &["2006", "06"]),
    (Field::Hour, &["15"]),
    (Field::Month, &["01", "1"]),
    (Field::MonthName, &["January", "Jan"]),
    (Field::Day, &["02", "_2", "2"]),
    (Field::DayOfYear, &["002", "__2"]),
    (Field::Weekday, &["Monday", "Mon"]),
    (Field::Hour12, &["03", "3"]),
    (Field::Meridiem, &["PM", "pm"]),
    (Field::Minute, &["04", "4"]),
    (Field::Second, &["05", "5"]),
    (Field::ZoneName, &["MST"]),
    (
        Field::Offset,
        &[
            "-070000",
            "-07:00:00",
            "-0700",
            "-07:00",
            "-07",
            "Z070000",
            "Z07:00:00",
            "Z0700",
            "Z07:00",
            "Z07",
        ],
    ),
];

fn count_digits(text: &str) -> usize {
    text.bytes().take_while(u8::is_ascii_digit).count()
}

/// Returns the field that starts a layout, and its length.
fn first_field(layout: &str) -> (Field, usize) {
    if let Some(after) = layout.strip_prefix(['.', ',']) {
        let digits = &after[..count_digits(after)];
        let repeats = |digit| digits.bytes().all(|byte| byte == digit);
        if !digits.is_empty() && (repeats(b'0') || repeats(b'9')) {
            return (Field::Fraction, digits.len() + 1);
        }
    }
    let starts = |sample: &&&str| {
        let is_short_name = ["Jan", "Mon"].contains(*sample);
        let continues_word = |after: &str| after.starts_with(|c: char| c.is_ascii_lowercase());
        let after = layout.strip_prefix(**sample);
        after.is_some_and(|after| !(is_short_name && continues_word(after)))
    };
    let mut fields = FIELDS.iter();
    match fields.find_map(|(field, samples)| Some((*field, samples.iter().find(starts)?))) {
        Some((field, sample)) if field != Field::Literal => (field, sample.len()),
        _ => (
            Field::Literal,
            layout.chars().next().map_or(0, char::len_utf8),
        ),
    }
}

/// Splits a layout, or the one that it names, into fields and how each is written.
fn fields(layout: &str) -> Vec<(Field, &str)> {
    let named = NAMED.iter().find(|(name, _)| *name == layout);
    let mut rest = named.map_or(layout, |(_, layout)| layout);
    let mut fields = Vec::new();
    while !rest.is_empty() {
        let (field, length) = first_field(rest);
        let (sample, after) = rest.split_at(length);
        fields.push((field, sample));
        rest = after;
    }
    fields
}

fn format_offset(sample: &str, seconds: i32) -> String {
    if seconds == 0 && sample.starts_with('Z') {
        return "Z".to_owned();
    }
    let sign = if seconds <= -60 { '-' } else { '+' };
    let seconds = if seconds <= -60 { -seconds } else { seconds };
    let parts = [seconds / 3600, seconds / 60 % 60, seconds % 60];
    let count = sample.bytes().filter(u8::is_ascii_digit).count() / 2;
    let parts = parts.map(|part| format!("{}{:02}", if part < 0 { "-" } else { "" }, part.abs()));
    let separator = if sample.contains(':') { ":" } else { "" };
    format!("{sign}{}", parts[..count].join(separator))
}

fn format_fraction(sample: &str, nanos: u32) -> String {
    let (point, places) = sample.split_at(1);
    let digits = format!("{nanos:09}");
    let digits = &digits[..places.len().min(9)];
    match digits.trim_end_matches('0') {
        _ if places.starts_with('0') => [point, digits].concat(),
        "" => String::new(),
        trimmed => [point, trimmed].concat(),
    }
}

pub(super) fn format(layout: &str, at: OffsetDateTime, zone_name: &str) -> String {
    let write = |(field, sample): (Field, &str)| {
        let width = sample.len();
        let number = |value: u16| match sample.starts_with('_') {
            true => format!("{value:width$}"),
            false => format!("{value:0width$}"),
        };
        let name = |name: String| {
            if width == 3 {
                name[..3].to_owned()
            } else {
                name
            }
        };
        match field {
            Field::Year if width == 2 => number(at.year() as u16 % 100),
            Field::Year => number(at.year() as u16),
            Field::Month => number(u8::from(at.month()).into()),
            Field::MonthName => name(at.month().to_string()),
            Field::Day => number(at.day().into()),
            Field::DayOfYear => number(at.ordinal()),
            Field::Weekday => name(at.weekday().to_string()),
            Field::Hour => number(at.hour().into()),
            Field::Hour12 => number(u16::from(at.hour() + 11) % 12 + 1),
            Field::Meridiem if at.hour() < 12 => sample.replace('P', "A").replace('p', "a"),
            Field::Minute => number(at.minute().into()),
            Field::Second => number(at.second().into()),
            Field::Fraction => format_fraction(sample, at.nanosecond()),
            Field::ZoneName => zone_name.to_owned(),
            Field::Offset => format_offset(sample, at.offset().whole_seconds()),
            Field::Meridiem | Field::Literal => sample.to_owned(),
        }
    };
    fields(layout).into_iter().map(write).collect()
}

/// The rest of a text, and the fields that were read from it.
#[derive(Default)]
struct Reader<'a> {
    rest: &'a str,
    year: i32,
    month: Option<u8>,
    day: Option<u8>,
    hour: u8,
    is_afternoon: Option<bool>,
    minute: u8,
    second: u8,
    nanos: u32,
    offset: i64,
    /// The text has `UTC` or `Z`, which overrides an offset.
    is_utc: bool,
}

impl<'a> Reader<'a> {
    fn eat(&mut self, prefix: &str) -> bool {
        let after = self.rest.strip_prefix(prefix);
        self.rest = after.unwrap_or(self.rest);
        after.is_some()
    }

    fn take(&mut self, length: usize) -> Outcome<&'a str> {
        let (taken, rest) = self.rest.split_at_checked(length).defined()?;
        self.rest = rest;
        Ok(taken)
    }

    /// Reads two digits, or one unless the sample has a leading zero.
    fn number(&mut self, sample: &str, most: u8) -> Outcome<u8> {
        let digits = self.take(count_digits(self.rest).min(2))?;
        require(digits.len() == 2 || !sample.starts_with('0'))?;
        digits.parse().ok().filter(|it| *it <= most).defined()
    }

    /// Reads one of the names in any case, and returns its position.
    fn name(&mut self, sample: &str, names: impl Iterator<Item = String>) -> Outcome<u8> {
        for (at, name) in (0..).zip(names) {
            let name = if sample.len() == 3 { &name[..3] } else { &name };
            let start = self.rest.get(..name.len());
            if start.is_some_and(|start| start.eq_ignore_ascii_case(name)) {
                return self.take(name.len()).map(|_| at);
            }
        }
        Err(Stop::Undefined)
    }

    /// Reads a fraction of a second with this many digits, or with any number if there is one.
    fn fraction(&mut self, places: Option<usize>) -> Outcome<()> {
        let found = self.rest.strip_prefix(['.', ',']).map_or(0, count_digits);
        require(places.is_none_or(|places| places <= found))?;
        if found > 0 {
            let digits = &self.take(places.unwrap_or(found) + 1)?[1..];
            self.nanos = format!("{digits:0<9.9}").parse().defined()?;
        }
        Ok(())
    }

    fn offset(&mut self, sample: &str) -> Outcome<()> {
        if sample.starts_with('Z') && self.eat("Z") {
            self.is_utc = true;
            return Ok(());
        }
        let is_west = self.eat("-");
        require(is_west || self.eat("+"))?;
        let mut seconds = i64::from(self.number("00", 24)?) * 3600;
        let count = sample.bytes().filter(u8::is_ascii_digit).count() / 2;
        for unit in [60, 1].into_iter().take(count - 1) {
            require(!sample.contains(':') || self.eat(":"))?;
            seconds += i64::from(self.number("00", 60)?) * unit;
        }
        self.offset = if is_west { -seconds } else { seconds };
        Ok(())
    }

    /// Skips the abbreviation of a zone. On a host in UTC, Go gives none of them an offset.
    fn zone_name(&mut self) -> Outcome<()> {
        require(self.rest.len() >= 3)?;
        if self.eat("UTC") {
            self.is_utc = true;
            return Ok(());
        }
        if self.eat("ChST") || self.eat("MeST") {
            return Ok(());
        }
        let is_gmt = self.eat("GMT");
        let hours = self.rest.strip_prefix(['+', '-']);
        let hours = hours.map(|after| &after[..count_digits(after)]);
        let capitals = self.rest.bytes().take_while(u8::is_ascii_uppercase).count();
        let name = &self.rest[..capitals];
        let length = match hours.filter(|hours| hours.parse().is_ok_and(|it: u8| it <= 23)) {
            Some(hours) => hours.len() + 1,
            None if is_gmt => 0,
            None if capitals == 3 || name == "WITA" => capitals,
            None if (4..=5).contains(&capitals) && name.ends_with('T') => capitals,
            None => return Err(Stop::Undefined),
        };
        self.take(length).map(drop)
    }

    fn field(&mut self, field: Field, sample: &str) -> Outcome<()> {
        match field {
            Field::Year if sample.len() == 2 => {
                let year: i32 = self.take(2)?.parse().defined()?;
                self.year = year + if year >= 69 { 1900 } else { 2000 };
            }
            Field::Year => {
                require(count_digits(self.rest) >= 4)?;
                self.year = self.take(4)?.parse().defined()?;
            }
            Field::Month => {
                let month = self.number(sample, 12)?;
                require(month > 0)?;
                self.month = Some(month);
            }
            Field::MonthName => {
                let names = (0..12).map(|at| Month::January.nth_next(at).to_string());
                self.month = Some(self.name(sample, names)? + 1);
            }
            Field::Day => {
                if sample.starts_with('_') {
                    self.eat(" ");
                }
                self.day = Some(self.number(sample, 99)?);
            }
            Field::DayOfYear => return Err(NO_DAY_OF_YEAR),
            Field::Weekday => {
                let names = (0..7).map(|at| Weekday::Monday.nth_next(at).to_string());
                self.name(sample, names)?;
            }
            Field::Hour => self.hour = self.number(sample, 23)?,
            Field::Hour12 => self.hour = self.number(sample, 12)?,
            Field::Meridiem => {
                let is_afternoon = self.eat(sample);
                require(is_afternoon || self.eat(if sample == "PM" { "AM" } else { "am" }))?;
                self.is_afternoon = Some(is_afternoon);
            }
            Field::Minute => self.minute = self.number(sample, 59)?,
            Field::Second => self.second = self.number(sample, 59)?,
            Field::Fraction => self.fraction(sample.ends_with('0').then_some(sample.len() - 1))?,
            Field::ZoneName => self.zone_name()?,
            Field::Offset => self.offset(sample)?,
            Field::Literal if sample == " " => {
                require(self.rest.is_empty() || self.rest.starts_with(' '))?;
                self.rest = self.rest.trim_start_matches(' ');
            }
            Field::Literal => require(self.eat(sample))?,
        }
        Ok(())
    }

    fn finish(&self) -> Outcome<OffsetDateTime> {
        require(self.rest.is_empty())?;
        let hour = match (self.is_afternoon, self.hour) {
            (Some(true), ..12) => self.hour + 12,
            (Some(false), 12) => 0,
            _ => self.hour,
        };
        let month = Month::try_from(self.month.unwrap_or(1)).defined()?;
        let date = Date::from_calendar_date(self.year, month, self.day.unwrap_or(1)).defined()?;
        let time = Time::from_hms_nano(hour, self.minute, self.second, self.nanos).defined()?;
        let offset = Duration::seconds(if self.is_utc { 0 } else { self.offset });
        date.with_time(time)
            .assume_utc()
            .checked_sub(offset)
            .defined()
    }
}

pub(super) fn check(args: Args<'_>) -> Outcome<()> {
    let mut fields = fields(args.text(0)?).into_iter();
    match fields.any(|(field, _)| field == Field::DayOfYear) {
        true => Err(NO_DAY_OF_YEAR),
        false => Ok(()),
    }
}

pub(super) fn parse(layout: &str, text: &str) -> Outcome<OffsetDateTime> {
    let mut fields = fields(layout);
    // Spaces in a row count as one.
    fields.dedup_by(|next, previous| next.1 == " " && previous.1 == " ");
    let mut reader = Reader {
        rest: text,
        ..Reader::default()
    };
    for (at, &(field, sample)) in fields.iter().enumerate() {
        reader.field(field, sample)?;
        // Seconds may have a fraction that the layout lacks.
        let mut later = fields[at + 1..].iter().map(|(field, _)| *field);
        if field == Field::Second && later.find(|it| *it != Field::Literal) != Some(Field::Fraction)
        {
            reader.fraction(None)?;
        }
    }
    reader.finish()
}
