//! The JSONPath templates of kubectl: text with `{.field}`, `{['field']}`, `{[0]}`, `{[*]}`,
//! `{[?(@.field=="value")]}`, `{"\n"}` and `{range PATH}…{end}`. A path that finds nothing prints
//! nothing.

use serde_json::Value;
use std::str::FromStr;

/// The deepest nesting of `range`.
const MAX_DEPTH: usize = 16;

#[derive(Clone, Debug)]
enum Step {
    Field(String),
    Index(isize),
    All,
    /// The items whose value at a path equals a value, or does not.
    Filter {
        path: Vec<Step>,
        value: Value,
        is_equal: bool,
    },
}

#[derive(Clone, Debug)]
enum Part {
    Text(String),
    Path(Vec<Step>),
    Range(Vec<Step>, Vec<Part>),
}

/// A parsed template.
#[derive(Clone, Debug)]
pub struct Template(Vec<Part>);

/// Why a template cannot be parsed.
#[derive(Debug, thiserror::Error)]
pub enum TemplateError {
    #[error("a {0} is missing")]
    Missing(char),
    #[error("{0:?} must be @.FIELD==VALUE or @.FIELD!=VALUE")]
    Filter(String),
    #[error("[{0}] must hold *, a number, a name in quotes or a filter")]
    Subscript(String),
    #[error("{0:?} must start with one dot or a bracket, as in {{.items[*].name}}")]
    Step(String),
    #[error("the template has no path in braces, as in {{.items[*].name}}")]
    NoPath,
    #[error("{{end}} has no {{range}}")]
    EndWithoutRange,
    #[error("{{range}} has no {{end}}")]
    RangeWithoutEnd,
    #[error("more than {} ranges are nested", MAX_DEPTH)]
    TooDeep,
}

/// Splits at the first `end` outside of quotes.
fn until(text: &str, end: char) -> Result<(&str, &str), TemplateError> {
    let mut quote = None;
    let mut is_escaped = false;
    for (at, c) in text.char_indices() {
        match c {
            _ if is_escaped => is_escaped = false,
            '\\' => is_escaped = true,
            '"' | '\'' if quote.is_none() => quote = Some(c),
            _ if quote == Some(c) => quote = None,
            _ if quote.is_none() && c == end => return Ok((&text[..at], &text[at + 1..])),
            _ => {}
        }
    }
    Err(TemplateError::Missing(end))
}

/// A JSON value, or a string in single quotes.
fn literal(text: &str) -> Option<Value> {
    let text = text.trim();
    text.strip_prefix('\'')
        .and_then(|rest| rest.strip_suffix('\''))
        .map(Value::from)
        .or_else(|| serde_json::from_str(text).ok())
}

fn filter(text: &str) -> Option<Step> {
    let (left, right) = text.split_once('=')?;
    let (left, right, is_equal) = left
        .strip_suffix('!')
        .map(|left| (left, right, false))
        .or_else(|| Some((left, right.strip_prefix('=')?, true)))?;
    // Filters do not nest, which bounds the recursion.
    let left = Some(left).filter(|left| !left.contains("?("))?;
    Some(Step::Filter {
        path: path(left.trim()).ok()?,
        value: literal(right)?,
        is_equal,
    })
}

fn path(text: &str) -> Result<Vec<Step>, TemplateError> {
    let mut steps = Vec::new();
    let mut rest = text.strip_prefix(['$', '@']).unwrap_or(text);
    while !rest.is_empty() {
        if let Some(inside) = rest.strip_prefix("[?(") {
            let (condition, after) = until(inside, ')')?;
            steps.push(
                filter(condition).ok_or_else(|| TemplateError::Filter(condition.to_owned()))?,
            );
            rest = after.strip_prefix(']').ok_or(TemplateError::Missing(']'))?;
        } else if let Some(inside) = rest.strip_prefix('[') {
            let (subscript, after) = until(inside, ']')?;
            steps.push(match (subscript, literal(subscript), subscript.parse()) {
                ("*", ..) => Step::All,
                (_, Some(Value::String(name)), _) => Step::Field(name.replace("\\.", ".")),
                (.., Ok(index)) => Step::Index(index),
                _ => return Err(TemplateError::Subscript(subscript.to_owned())),
            });
            rest = after;
        } else if let Some(after) = rest
            .strip_prefix('.')
            .filter(|after| !after.starts_with('.'))
        {
            let is_end =
                |(at, c): &(usize, char)| matches!(c, '.' | '[') && !after[..*at].ends_with('\\');
            let (name, after) = after.split_at(
                after
                    .char_indices()
                    .find(is_end)
                    .map_or(after.len(), |(at, _)| at),
            );
            match name {
                "" => {}
                "*" => steps.push(Step::All),
                name => steps.push(Step::Field(name.replace("\\.", "."))),
            }
            rest = after;
        } else {
            return Err(TemplateError::Step(rest.to_owned()));
        }
    }
    Ok(steps)
}

impl FromStr for Template {
    type Err = TemplateError;

    fn from_str(mut text: &str) -> Result<Self, TemplateError> {
        if !text.contains('{') {
            return Err(TemplateError::NoPath);
        }
        let mut parts = Vec::new();
        let mut outer = Vec::<(Vec<Step>, Vec<Part>)>::new();
        while let Some((before, rest)) = text.split_once('{') {
            parts.push(Part::Text(before.to_owned()));
            let (action, after) = until(rest, '}')?;
            let action = action.trim();
            text = after;
            if action == "end" {
                let (steps, enclosing) = outer.pop().ok_or(TemplateError::EndWithoutRange)?;
                let body = std::mem::replace(&mut parts, enclosing);
                parts.push(Part::Range(steps, body));
            } else if let Some(over) = action.strip_prefix("range ") {
                outer.push((path(over.trim())?, std::mem::take(&mut parts)));
                if outer.len() > MAX_DEPTH {
                    return Err(TemplateError::TooDeep);
                }
            } else if let Some(Value::String(string)) = literal(action) {
                parts.push(Part::Text(string));
            } else {
                parts.push(Part::Path(path(action)?));
            }
        }
        parts.push(Part::Text(text.to_owned()));
        if outer.is_empty() {
            Ok(Template(parts))
        } else {
            Err(TemplateError::RangeWithoutEnd)
        }
    }
}

fn children(value: &Value) -> Vec<&Value> {
    value
        .as_array()
        .into_iter()
        .flatten()
        .chain(
            value
                .as_object()
                .into_iter()
                .flat_map(|fields| fields.values()),
        )
        .collect()
}

fn find<'v>(steps: &[Step], root: &'v Value) -> Vec<&'v Value> {
    let mut found = vec![root];
    for step in steps {
        let next = |value: &'v Value| -> Vec<&'v Value> {
            match step {
                Step::Field(name) => value.get(name).into_iter().collect(),
                Step::Index(index) if *index >= 0 => {
                    value.get(index.unsigned_abs()).into_iter().collect()
                }
                Step::Index(index) => value
                    .as_array()
                    .and_then(|items| items.iter().nth_back(index.unsigned_abs() - 1))
                    .into_iter()
                    .collect(),
                Step::All => children(value),
                Step::Filter {
                    path,
                    value: wanted,
                    is_equal,
                } => children(value)
                    .into_iter()
                    .filter(|item| find(path, item).contains(&wanted) == *is_equal)
                    .collect(),
            }
        };
        found = found.into_iter().flat_map(next).collect();
    }
    found
}

fn render(parts: &[Part], value: &Value, out: &mut String) {
    for part in parts {
        match part {
            Part::Text(text) => out.push_str(text),
            Part::Path(steps) => {
                let texts: Vec<String> = find(steps, value)
                    .into_iter()
                    .map(|v| v.as_str().map_or_else(|| v.to_string(), str::to_owned))
                    .collect();
                out.push_str(&texts.join(" "));
            }
            Part::Range(steps, body) => find(steps, value)
                .into_iter()
                .for_each(|item| render(body, item, out)),
        }
    }
}

impl Template {
    /// Fills in the template. Several values of one path are separated by spaces.
    pub fn render(&self, value: &Value) -> String {
        let mut out = String::new();
        render(&self.0, value, &mut out);
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{RngExt, SeedableRng, rngs::StdRng};
    use serde_json::json;

    fn list() -> Value {
        json!({
            "total": 2,
            "items": [
                {"name": "a", "labels": {"kuma.io/zone": "west"}, "ports": [1, 2]},
                {"name": "b", "ports": []},
            ],
        })
    }

    #[test]
    fn templates_print_what_kubectl_prints() {
        for (template, expected) in [
            ("{.items[*].name}", "a b"),
            (
                "n={$.total}, last={.items[-1].name}{.missing}{.items[7]}",
                "n=2, last=b",
            ),
            (
                r"{.items[0].labels.kuma\.io/zone} {.items[0].labels['kuma.io/zone']}",
                "west west",
            ),
            (
                r#"{range .items[*]}{.name}{"\t}"}{.ports}{"\n"}{end}"#,
                "a\t}[1,2]\nb\t}[]\n",
            ),
            (
                r#"{.items[?(@.name!="a")].name}{.items[?(@.ports[1] == 2)].name}"#,
                "ba",
            ),
            (
                "{range .items[*]}{range .ports[*]}<{@}>{end}{end}",
                "<1><2>",
            ),
        ] {
            assert_eq!(
                template.parse::<Template>().unwrap().render(&list()),
                expected,
                "{template}"
            );
        }
        for template in [
            ".name",
            "{.name",
            "{name}",
            "{..name}",
            "{.items[1:2]}",
            "{range .items[*]}",
            "{end}",
            "{.items[?(@.a>1)]}",
        ] {
            assert!(template.parse::<Template>().is_err(), "{template}");
        }
    }

    #[test]
    fn no_template_panics() {
        let parts = [
            "{", "}", ".", "items", "[", "]", "*", "-1", "?(", ")", "@", "==", "\"", "'", "\\",
            "ä", "range ", "{end}",
        ];
        let mut random = StdRng::seed_from_u64(ikada_testkit::seed());
        for _ in 0..5000 {
            let text: String = (0..random.random_range(0..12))
                .map(|_| parts[random.random_range(0..parts.len())])
                .collect();
            format!("{{{text}}}")
                .parse::<Template>()
                .map(|template| template.render(&list()))
                .ok();
        }
    }
}
