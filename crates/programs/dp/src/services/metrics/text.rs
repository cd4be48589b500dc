//! Prometheus's text format. OpenMetrics is read too, for applications that speak nothing else.
//! Pure.

use super::labels::PackedLabels;
use std::{collections::BTreeMap, fmt::Write};

/// Of one text. Each costs memory, however short it is.
const MAX_LINES: usize = 1_000_000;
const MAX_FAMILIES: usize = 100_000;

pub type Labels = BTreeMap<String, String>;
/// By name.
pub type Families = BTreeMap<String, Family>;

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub enum Kind {
    Counter,
    Gauge,
    Histogram,
    Summary,
    #[default]
    Untyped,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Histogram => "histogram",
            Kind::Summary => "summary",
            Kind::Untyped => "untyped",
        }
    }
}

/// The series of one metric.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Family {
    pub kind: Kind,
    /// With its escapes.
    pub help: String,
    pub samples: Vec<Sample>,
}

/// One line.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Sample {
    /// After the name of the family: `_bucket`, `_sum`, `_count` or nothing.
    pub suffix: &'static str,
    pub labels: PackedLabels,
    pub value: f64,
    /// Milliseconds since 1970, where the source gave them.
    pub time: Option<i64>,
}

#[derive(Debug, PartialEq, thiserror::Error)]
pub enum ParseError {
    #[error("the response has more than {MAX_LINES} lines")]
    TooManyLines,
    #[error("the response has more than {MAX_FAMILIES} names")]
    TooManyNames,
    #[error("line {0} is not in Prometheus's format")]
    InvalidLine(usize),
}

/// Parses the body of a scrape.
pub fn parse(text: &str) -> Result<Families, ParseError> {
    if text.lines().nth(MAX_LINES).is_some() {
        return Err(ParseError::TooManyLines);
    }
    let is_open_metrics = text.trim_end().ends_with("# EOF");
    let mut families = Families::new();
    for (at, line) in text
        .lines()
        .map(str::trim)
        .enumerate()
        .filter(|(_, line)| !line.is_empty())
    {
        if let Some(comment) = line.strip_prefix('#') {
            describe(&mut families, comment, is_open_metrics);
        } else {
            let (name, sample) =
                sample(line, is_open_metrics).ok_or(ParseError::InvalidLine(at + 1))?;
            add(&mut families, name, sample);
        }
        if families.len() > MAX_FAMILIES {
            return Err(ParseError::TooManyNames);
        }
    }
    families.retain(|_, family| !family.samples.is_empty());
    Ok(families)
}

fn describe(families: &mut Families, comment: &str, is_open_metrics: bool) {
    let (keyword, rest) = word(comment);
    let (name, rest) = word(rest);
    let known = [Kind::Counter, Kind::Gauge, Kind::Histogram, Kind::Summary];
    match keyword {
        "HELP" => {
            families.entry(name.to_owned()).or_default().help = if is_open_metrics {
                rest.replace("\\\"", "\"")
            } else {
                rest.to_owned()
            }
        }
        "TYPE" => {
            families.entry(name.to_owned()).or_default().kind = known
                .into_iter()
                .find(|kind| kind.name() == rest)
                .unwrap_or_default()
        }
        _ => {}
    }
}

fn add(families: &mut Families, name: &str, mut sample: Sample) {
    if let Some(family) = families.get_mut(name) {
        return family.samples.push(sample);
    }
    for suffix in ["_bucket", "_sum", "_count"] {
        if let Some(family) = name
            .strip_suffix(suffix)
            .and_then(|base| families.get_mut(base))
            .filter(|f| matches!(f.kind, Kind::Histogram | Kind::Summary))
        {
            sample.suffix = suffix;
            return family.samples.push(sample);
        }
    }
    // OpenMetrics describes a counter without its `_total`.
    let described = name
        .strip_suffix("_total")
        .and_then(|base| families.get(base))
        .filter(|f| f.kind == Kind::Counter && f.samples.is_empty());
    families.insert(
        name.to_owned(),
        Family {
            samples: vec![sample],
            ..described.cloned().unwrap_or_default()
        },
    );
}

/// The name that a text begins with, and the rest.
fn word(text: &str) -> (&str, &str) {
    let text = text.trim_start();
    let (name, rest) = text.split_at(
        text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_' && c != ':')
            .unwrap_or(text.len()),
    );
    (name, rest.trim_start())
}

fn name(text: &str) -> Option<(&str, &str)> {
    Some(word(text)).filter(|(name, _)| name.starts_with(|c: char| !c.is_ascii_digit()))
}

fn sample(line: &str, is_open_metrics: bool) -> Option<(&str, Sample)> {
    let (name, rest) = name(line)?;
    let (labels, rest) = match rest.strip_prefix('{') {
        Some(inside) => labels(inside)?,
        None if line[name.len()..].starts_with([' ', '\t']) => (Labels::new(), rest),
        None => return None,
    };
    // An exemplar follows a `#`.
    let mut numbers = rest
        .split('#')
        .next()?
        .split_whitespace()
        .map(str::parse::<f64>);
    let value = numbers.next()?.ok()?;
    let time = numbers.next().transpose().ok()?;
    let time = time.map(|time| if is_open_metrics { time * 1000.0 } else { time } as i64);
    Some((
        name,
        Sample {
            suffix: "",
            labels: labels.into(),
            value,
            time,
        },
    ))
}

fn labels(mut rest: &str) -> Option<(Labels, &str)> {
    let mut labels = Labels::new();
    loop {
        rest = rest.trim_start_matches([' ', '\t', ',']);
        if let Some(after) = rest.strip_prefix('}') {
            return Some((labels, after));
        }
        let (name, after) = name(rest)?;
        let mut chars = after
            .strip_prefix('=')?
            .trim_start()
            .strip_prefix('"')?
            .chars();
        let mut value = String::new();
        loop {
            match chars.next()? {
                '"' => break,
                '\\' => value.push(chars.next().map(|c| if c == 'n' { '\n' } else { c })?),
                c => value.push(c),
            }
        }
        labels.insert(label_name(name), value);
        rest = chars.as_str();
    }
}

/// The nearest name that Prometheus takes for a label.
pub fn label_name(name: &str) -> String {
    let name = name.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
    if name.starts_with(|c: char| !c.is_ascii_digit()) {
        name
    } else {
        format!("_{name}")
    }
}

/// In version 0.0.4 of the format. A series gets those of the `common` labels that it lacks.
pub fn write(out: &mut String, families: &Families, common: &Labels) -> std::fmt::Result {
    for (name, family) in families {
        if !family.help.is_empty() {
            writeln!(out, "# HELP {name} {}", family.help)?;
        }
        writeln!(out, "# TYPE {name} {}", family.kind.name())?;
        for sample in &family.samples {
            write!(out, "{name}{}{{", sample.suffix)?;
            for (at, (label, value)) in sample.labels.and(common).enumerate() {
                write!(out, "{}{label}=\"", if at == 0 { "" } else { "," })?;
                value.chars().for_each(|c| {
                    if matches!(c, '\\' | '"' | '\n') {
                        out.extend(c.escape_default())
                    } else {
                        out.push(c)
                    }
                });
                out.push('"');
            }
            match sample.value {
                f64::INFINITY => out.push_str("} +Inf"),
                f64::NEG_INFINITY => out.push_str("} -Inf"),
                value => write!(out, "}} {value}")?,
            }
            sample
                .time
                .iter()
                .try_for_each(|time| write!(out, " {time}"))?;
            out.push('\n');
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn written(families: &Families) -> String {
        let mut out = String::new();
        write(&mut out, families, &Labels::new()).unwrap();
        out
    }

    #[test]
    fn open_metrics_becomes_the_older_format() {
        let text = "# TYPE jobs counter\r\n# HELP jobs Done.\r\njobs_total{a = \"#}\",} 3 1.5 # \
                    {trace=\"x\"} 1\r\n# TYPE t histogram\nt_bucket{le=\"+Inf\"} 2\nt_sum +Inf\n# \
                    EOF\n";
        let expected = "# HELP jobs_total Done.\n# TYPE jobs_total counter\njobs_total{a=\"#}\"} \
                        3 1500\n# TYPE t histogram\nt_bucket{le=\"+Inf\"} 2\nt_sum{} +Inf\n";
        assert_eq!(written(&parse(text).unwrap()), expected);
        for wrong in ["<html>", "a{b=\"c} 1", "a one", "a.5 1", "1a 1", "a"] {
            assert_eq!(
                parse(&format!("good 1\n{wrong}")).map_err(|e| e.to_string()),
                Err("line 2 is not in Prometheus's format".to_owned()),
                "{wrong}"
            );
        }
    }

    #[test]
    fn short_lines_are_bounded_too() {
        assert!(
            parse(&"a 1\n".repeat(MAX_LINES + 1)).is_err_and(|e| e.to_string().ends_with("lines"))
        );
        assert!(
            parse(
                &(0..=MAX_FAMILIES)
                    .map(|n| format!("a{n} 1\n"))
                    .collect::<String>()
            )
            .is_err_and(|e| e.to_string().ends_with("names"))
        );
    }

    proptest! {
        #![proptest_config(crate::seeded())]
        #[test]
        fn what_is_written_is_read(labels in prop::collection::btree_map("[a-c_]{1,3}", "[n\\\\\"\n,}#é ]{0,6}", 0..4), value: f64) {
            let labels = labels.into();
            let families = Families::from([("m".to_owned(), Family { samples: vec![Sample { labels, value, ..Sample::default() }], ..Family::default() })]);
            prop_assert_eq!(parse(&written(&families)), Ok(families));
        }
        #[test]
        fn what_is_read_can_be_written(text in "((a|a_sum|é|# TYPE a summary|# HELP a)(\\{[a=\"\\\\é]{0,5}\\}?)?[ 1e#]{0,4}\n){0,3}") {
            if let Ok(families) = parse(&text) {
                prop_assert!(parse(&written(&families)).is_ok());
            }
        }
    }
}
