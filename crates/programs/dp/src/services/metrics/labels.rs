//! The labels of one series. A proxy has hundreds of thousands, and a map would take ten times
//! their text. Pure.

use super::text::Labels;
use std::{collections::BTreeMap, fmt::Write};

/// Names and values in turn, by name, each as `length:text`.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PackedLabels(Box<str>);

impl PackedLabels {
    /// If two labels have the same name, the later one wins.
    pub fn new<'a>(labels: impl IntoIterator<Item = (&'a str, &'a str)>) -> PackedLabels {
        let mut text = String::new();
        for (name, value) in BTreeMap::from_iter(labels) {
            // A String takes everything.
            let _ = write!(text, "{}:{name}{}:{value}", name.len(), value.len());
        }
        PackedLabels(text.as_str().into())
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        fn part(text: &str) -> Option<(&str, &str)> {
            let (length, rest) = text.split_once(':')?;
            rest.split_at_checked(length.parse().ok()?)
        }
        let mut rest = &*self.0;
        std::iter::from_fn(move || {
            let (name, after) = part(rest)?;
            let (value, after) = part(after)?;
            rest = after;
            Some((name, value))
        })
    }

    /// Its own, then those of the `common` ones that it lacks.
    pub fn and<'a>(&'a self, common: &'a Labels) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.iter()
            .chain(borrowed(common).filter(|(name, _)| self.get(name).is_none()))
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.iter()
            .find(|label| label.0 == name)
            .map(|label| label.1)
    }

    pub fn with(&self, name: &str, value: &str) -> PackedLabels {
        let mut all: Vec<_> = self.iter().collect();
        all.push((name, value));
        PackedLabels::new(all)
    }

    pub fn without(&self, name: &str) -> PackedLabels {
        PackedLabels::new(self.iter().filter(|label| label.0 != name))
    }
}

impl From<Labels> for PackedLabels {
    fn from(labels: Labels) -> PackedLabels {
        PackedLabels::new(borrowed(&labels))
    }
}

fn borrowed(labels: &Labels) -> impl Iterator<Item = (&str, &str)> {
    labels
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()))
}

#[cfg(test)]
mod tests {
    use super::super::text::parse;

    #[test]
    fn a_series_takes_little_more_than_its_line() {
        let line =
            r#"envoy_cluster_upstream_rq_time_bucket{le="1:é",envoy_cluster_name="web",zone=""} 1"#;
        let sample = parse(line)
            .unwrap()
            .pop_first()
            .unwrap()
            .1
            .samples
            .remove(0);
        assert!(size_of_val(&sample) + sample.labels.0.len() < 2 * line.len());
        assert!(sample.labels.iter().eq([
            ("envoy_cluster_name", "web"),
            ("le", "1:é"),
            ("zone", "")
        ]));
    }
}
