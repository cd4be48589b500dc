//! In which line of a text a field stands. Read only when somebody is to be told of a mistake.

use super::MAX_DEPTH;
use serde_saphyr::granit_parser::{Event, Parser, StrInput};

/// Where a value and its parts begin.
#[derive(Debug, Default)]
pub struct Lines {
    /// Of the value; in a map, of its key.
    pub line: usize,
    fields: Vec<(String, Lines)>,
    items: Vec<Lines>,
}

impl Lines {
    /// Of the first document of a text that begins in line `first` of its file. What cannot be read
    /// has no parts.
    pub fn read(text: &str, first: usize) -> Lines {
        let mut reader = Reader {
            parser: Parser::new_from_str(text),
            before: first.saturating_sub(1),
        };
        reader
            .next()
            .and_then(|(event, line)| reader.node(&event, line, 0))
            .unwrap_or(Lines {
                line: first,
                ..Lines::default()
            })
    }

    /// Of a field of a map.
    pub fn field(&self, name: &str) -> Option<&Lines> {
        self.fields
            .iter()
            .find(|(key, _)| key == name)
            .map(|(_, lines)| lines)
    }

    /// Of the items of a list, or of the list in the field `items`.
    pub fn into_items(self) -> Vec<Lines> {
        self.fields
            .into_iter()
            .find(|(key, _)| key == "items")
            .map_or(self.items, |(_, list)| list.items)
    }

    /// The line of the field whose path begins a text: `spec.to[0].default: must …`. Of one that is
    /// not there, the line of what lacks it.
    pub fn of(&self, text: &str) -> usize {
        // Some rules name fields without `spec`.
        let mut at = self
            .field("spec")
            .filter(|_| self.step(text).is_none())
            .filter(|s| s.step(text).is_some())
            .unwrap_or(self);
        let mut rest = text;
        while let Some(next) = at.step(rest) {
            (at, rest) = next;
        }
        at.line
    }

    /// The part that a path begins with, and the rest of the path.
    fn step<'t>(&self, path: &'t str) -> Option<(&Lines, &'t str)> {
        if let Some(inner) = path.strip_prefix('[') {
            if inner.starts_with('"') {
                return self.fields.iter().find_map(|(key, lines)| {
                    Some((
                        lines,
                        inner.strip_prefix(&crate::quote(key))?.strip_prefix(']')?,
                    ))
                });
            }
            let (index, rest) = inner.split_once(']')?;
            return Some((self.items.get(index.parse::<usize>().ok()?)?, rest));
        }
        let path = path.strip_prefix('.').unwrap_or(path);
        // Keys may have dots: the longest counts.
        self.fields
            .iter()
            .filter_map(|(key, lines)| Some((lines, after_key(path, key)?)))
            .min_by_key(|(_, rest)| rest.len())
    }
}

/// What follows a key at the start of a path. `service_port` is `servicePort`.
fn after_key<'t>(path: &'t str, key: &str) -> Option<&'t str> {
    let by_letters = || {
        key.chars().filter(|k| *k != '_').try_fold(path, |rest, k| {
            rest.strip_prefix(|c: char| c.eq_ignore_ascii_case(&k))
        })
    };
    let rest = path.strip_prefix(key).or_else(by_letters)?;
    (rest.len() < path.len() && (rest.is_empty() || rest.starts_with(['.', '[', ':', ' '])))
        .then_some(rest)
}

struct Reader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    /// Lines of the file before the text.
    before: usize,
}

impl<'a> Reader<'a> {
    fn next(&mut self) -> Option<(Event<'a>, usize)> {
        loop {
            match self.parser.next_event()?.ok()? {
                (
                    Event::StreamStart { .. }
                    | Event::DocumentStart { .. }
                    | Event::Comment { .. }
                    | Event::Anchor { .. },
                    _,
                ) => {}
                (Event::StreamEnd { .. }, _) => return None,
                (event, span) => return Some((event, self.before + span.start.line())),
            }
        }
    }

    fn node(&mut self, event: &Event<'a>, line: usize, depth: usize) -> Option<Lines> {
        let mut lines = Lines {
            line,
            ..Lines::default()
        };
        let is_map = matches!(event, Event::MappingStart { .. });
        if !is_map && !matches!(event, Event::SequenceStart { .. }) {
            return Some(lines);
        }
        if depth > MAX_DEPTH {
            return None;
        }
        loop {
            let (event, line) = self.next()?;
            if matches!(event, Event::MappingEnd { .. } | Event::SequenceEnd { .. }) {
                return Some(lines);
            }
            let first = self.node(&event, line, depth + 1)?;
            if is_map {
                let key = if let Event::Scalar { value: text, .. } = &event {
                    text.to_string()
                } else {
                    String::new()
                };
                let (value, _) = self.next()?;
                lines
                    .fields
                    .push((key, self.node(&value, line, depth + 1)?));
            } else {
                lines.items.push(first);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const TEXT: &str = "# c\ntype: X\nlabels:\n  a: 1\n  a.b/c: 2\nspec:\n  to:\n  - x: 1\n  - \
                        targetRef: {}\n    num_retries:\n      - 5\n";

    #[test]
    fn paths_lead_to_lines() {
        let lines = Lines::read(TEXT, 11);
        for (text, line) in [
            ("", 12),
            ("invalid resource type", 12),
            ("labels[\"a.b/c\"]: no", 15),
            ("labels.a.b/c in body must be", 15),
            ("labels.a in body must be", 14),
            ("spec.to[1].numRetries: no", 20),
            ("spec.to[1].numRetries[0]", 21),
            ("to[1].targetRef.kind: is required", 19),
            ("spec.to[7].x", 17),
            ("spec.total: no", 16),
        ] {
            assert_eq!(lines.of(text), line, "{text}");
        }
        assert_eq!(
            Lines::read("{\"a\": [1,\n\t{\"b\": 2,\n\t\"c\": 3}]}", 1).of("a[1].c"),
            3
        );
        assert_eq!(Lines::read("a: [", 5).of("a"), 5);
        assert_eq!(Lines::read(&"[".repeat(100_000), 5).of("[0]"), 5);
    }

    proptest! {
        #[test]
        fn never_panics(text in "[-abé_:&*{}\\[\\],\"\\n .]{0,40}", path in "[abé_.\\[\\]\"01: ]{0,12}") {
            prop_assert!(Lines::read(&text, 3).of(&path) >= 3);
        }
    }
}
