//! The documents of a file, and the resources of a document.

use super::{AliasBudget, Lines, YamlError, parse_file, parse_file_within};
use serde::de::IgnoredAny;
use serde_json::Value;
use std::{borrow::Cow, collections::BTreeMap};

/// A document of a stream, as it was written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Document {
    /// Line of the stream on which `text` begins, from 1.
    pub line: usize,
    /// Its text, with line breaks as on Unix.
    pub text: String,
}

impl Document {
    /// Line of the stream on which its content begins.
    pub fn first_line(&self) -> usize {
        self.line + self.text.lines().position(is_content).unwrap_or(0)
    }
    /// As JSON. The lines of mistakes are those of the stream.
    ///
    /// # Errors
    /// As [`parse_file`].
    pub fn parse(&self) -> Result<Value, YamlError> {
        parse_file(&self.text).map_err(|e| self.placed(e))
    }
    fn placed(&self, e: YamlError) -> YamlError {
        YamlError {
            line: e.line.map(|line| self.line + line.saturating_sub(1)),
            ..e
        }
    }

    /// Its resources: one, those of a list as `get` prints it, or one JSON object after another as
    /// `jq` writes them.
    ///
    /// # Errors
    /// As [`Document::parse`].
    pub fn resources(&self) -> Result<Vec<Value>, YamlError> {
        self.resources_within(&mut AliasBudget::default())
    }
    /// As [`Document::resources`], with a budget that other documents share.
    ///
    /// # Errors
    /// As [`Document::parse`].
    pub fn resources_within(&self, budget: &mut AliasBudget) -> Result<Vec<Value>, YamlError> {
        match parse_file_within(&self.text, budget).map_err(|e| self.placed(e)) {
            Ok(Value::Array(items)) => Ok(items),
            Ok(mut list) if is_list(&list) => Ok(list
                .get_mut("items")
                .and_then(Value::as_array_mut)
                .map(std::mem::take)
                .unwrap_or_default()),
            Ok(one) => Ok(vec![one]),
            Err(e) => self
                .objects()
                .ok_or(e)?
                .map_err(|e| self.placed(e))?
                .iter()
                .map(Document::parse)
                .collect(),
        }
    }
    /// Where each of [`Document::resources`] stands.
    pub fn lines(&self) -> Vec<Lines> {
        let read = |d: &Document| Lines::read(&d.text, d.line);
        match self.parse() {
            Ok(list) if list.is_array() || is_list(&list) => read(self).into_items(),
            Ok(_) => vec![read(self)],
            Err(_) => self
                .objects()
                .and_then(Result::ok)
                .iter()
                .flatten()
                .map(read)
                .collect(),
        }
    }

    /// `None` unless a JSON object is followed by the start of another.
    fn objects(&self) -> Option<Result<Vec<Document>, YamlError>> {
        let mut stream = serde_json::Deserializer::from_str(&self.text)
            .into_iter::<BTreeMap<String, IgnoredAny>>();
        let mut all = Vec::new();
        let mut line = self.line;
        let mut start = 0;
        while let Some(object) = stream.next() {
            match object {
                Ok(_) => {
                    let text = self.text.get(start..stream.byte_offset())?;
                    all.push(Document {
                        line,
                        text: text.to_owned(),
                    });
                    line += text.matches('\n').count();
                    start = stream.byte_offset();
                }
                Err(_)
                    if all.is_empty()
                        || (all.len() == 1
                            && !self.text.get(start..)?.trim_start().starts_with('{')) =>
                {
                    return None;
                }
                Err(e) => {
                    let message = e
                        .to_string()
                        .split(" at line ")
                        .next()
                        .unwrap_or_default()
                        .to_owned();
                    return Some(Err(YamlError {
                        line: Some(e.line().min(self.text.lines().count())),
                        message,
                    }));
                }
            }
        }
        (all.len() > 1).then_some(Ok(all))
    }
}

/// The answer of the API to a list.
fn is_list(value: &Value) -> bool {
    value.get("type").is_none() && value.get("items").is_some_and(Value::is_array)
}

/// Neither blank, nor a comment, nor a directive.
fn is_content(line: &str) -> bool {
    !line.trim().is_empty() && !line.trim_start().starts_with('#') && !line.starts_with('%')
}

/// What follows a marker at the start of a line; `None` when the line does not begin with it.
fn after<'l>(line: &'l str, marker: &str) -> Option<&'l str> {
    line.strip_prefix(marker)
        .filter(|rest| rest.is_empty() || rest.starts_with([' ', '\t']))
}

/// Splits a YAML stream where a document begins (`---`) or ends (`...`); documents without content
/// are left out. Line breaks may be those of any system.
pub fn documents(stream: &str) -> Vec<Document> {
    let mut stream = Cow::Borrowed(stream);
    if stream.contains('\r') {
        stream = stream.replace("\r\n", "\n").replace('\r', "\n").into();
    }

    let mut all = vec![Document {
        line: 1,
        text: String::new(),
    }];
    for (i, line) in stream.lines().enumerate() {
        let rest = after(line, "---").or_else(|| after(line, "..."));
        if rest.is_some() {
            all.push(Document {
                line: i + 1,
                text: String::new(),
            });
        }
        if let Some(document) = all.last_mut() {
            // A document may begin beside its marker: `--- {type: Mesh}`.
            document.text.push_str(rest.map_or(line, str::trim_start));
            document.text.push('\n');
        }
    }
    all.retain(|d| d.text.lines().any(is_content));
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn streams_split_at_markers_only() {
        let stream = "# comment\n---\na: 1\n# --- not a marker\nb: |\n  --- text\n  \
                      -----BEGIN\n--- # second\nc: 2\n---\n\n---\n";
        let document = |line, text: &str| Document {
            line,
            text: text.to_owned(),
        };
        let all = [
            document(
                2,
                "\na: 1\n# --- not a marker\nb: |\n  --- text\n  -----BEGIN\n",
            ),
            document(8, "# second\nc: 2\n"),
        ];
        assert_eq!(documents(stream), all);
        assert_eq!(all.each_ref().map(Document::first_line), [3, 9]);
        for breaks in ["\r\n", "\r"] {
            assert_eq!(documents(&stream.replace('\n', breaks)), all);
        }
        let odd = "%YAML 1.1\n--- {a: 1}\n...\n---\tb: 2\n... # end\n-----\n";
        assert_eq!(
            documents(odd),
            [
                document(2, "{a: 1}\n"),
                document(4, "b: 2\n"),
                document(5, "# end\n-----\n")
            ]
        );
        assert!(documents("").is_empty());
        assert_eq!(documents("{\"a\": 1}").len(), 1);
    }

    #[test]
    fn resources_have_their_lines() {
        let a = json!({"type": "Mesh", "name": "a"});
        let b = json!({"type": "Mesh", "name": "b"});
        for (text, lines) in [
            (json!([a, b]).to_string(), [10, 10]),
            (
                format!("{{\"total\": 2, \"items\": [\n{a},\n{b}], \"next\": null}}"),
                [11, 12],
            ),
            (format!("{a}\n\n{b}\n"), [10, 12]),
            (
                "- {type: Mesh, name: a}\n- type: Mesh\n  name: b\n".to_owned(),
                [10, 12],
            ),
            (
                "items:\n- {type: Mesh, name: a}\n- {type: Mesh, name: b}\ntotal: 2\n".to_owned(),
                [11, 12],
            ),
        ] {
            let document = Document { line: 10, text };
            assert_eq!(
                document.resources(),
                Ok(vec![a.clone(), b.clone()]),
                "{document:?}"
            );
            assert_eq!(
                document
                    .lines()
                    .iter()
                    .map(|l| l.of("name"))
                    .collect::<Vec<_>>(),
                lines,
                "{document:?}"
            );
        }
        let line = |text: String| Document { line: 10, text }.resources().unwrap_err().line;
        assert_eq!(
            line(format!("{a}\n{b}\n{{\"type\": Mesh}}\n{a}\n")),
            Some(12)
        );
        assert_eq!(
            line(format!("{a}\n{b}\n{{\"a\": 1, \"a\": 2}}\n")),
            Some(12)
        );
        assert_eq!(line(format!("{a}\n{{\"type\": \n")), Some(11));
    }
}
