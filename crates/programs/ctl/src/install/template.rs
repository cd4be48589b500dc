//! Renders the templates of our own Helm chart as Helm does.
//!
//! It knows `if`, `else`, `with`, `range`, `define`, variables, pipelines, and the functions in
//! [`Templates::call`]. The templates are compiled in, so nothing here bounds their work.
//! `ikada_go_compat::template` is for those of users, and has no loops, lists or maps.

use super::values;
use anyhow::{Context, Result, bail, ensure};
use ikada_model::yaml;
use regex::Regex;
use serde_json::{Map, Value};
use std::{collections::BTreeMap, iter::Peekable};

enum Expression {
    Literal(Value),
    /// A variable, or `.` for the dot, and the fields that follow it.
    Path(String, Vec<String>),
    Call(String, Vec<Expression>),
}

enum Node {
    Text(String),
    Print(Expression),
    Declare(String, Expression),
    Block {
        keyword: String,
        variables: Vec<String>,
        subject: Expression,
        body: Vec<Node>,
        otherwise: Vec<Node>,
    },
}

/// Text, and the words of the action that follows it.
type Piece<'a> = (&'a str, Vec<&'a str>);

fn pieces(mut rest: &str) -> Result<Vec<Piece<'_>>> {
    let word = Regex::new(r#""[^"]*"|`[^`]*`|[(),|]|[^\s(),|]+"#)?;
    let mut found = Vec::new();
    while let Some((text, after)) = rest.split_once("{{") {
        let (action, after) = after.split_once("}}").context("unclosed action")?;
        let (text, action) = action
            .strip_prefix("- ")
            .map_or((text, action), |action| (text.trim_end(), action));
        let (action, after) = action
            .strip_suffix(" -")
            .map_or((action, after), |action| (action, after.trim_start()));
        found.push((
            text,
            if action.starts_with("/*") {
                Vec::new()
            } else {
                word.find_iter(action).map(|m| m.as_str()).collect()
            },
        ));
        rest = after;
    }
    found.push((rest, Vec::new()));
    Ok(found)
}

fn pipeline<'a>(words: &mut Peekable<impl Iterator<Item = &'a str>>) -> Result<Expression> {
    let mut piped = None;
    loop {
        let function = words.next_if(|word| word.starts_with(|c: char| c.is_ascii_lowercase()));
        let mut arguments = Vec::new();
        while let Some(word) = words.next_if(|word| !["|", ")"].contains(word)) {
            arguments.push(match word.chars().next() {
                Some('(') => pipeline(words)?,
                Some('"' | '`') => {
                    Expression::Literal(word.get(1..word.len() - 1).unwrap_or_default().into())
                }
                Some('.' | '$') => {
                    let (start, fields) = word.split_once('.').unwrap_or((word, ""));
                    let fields = fields
                        .split('.')
                        .filter(|field| !field.is_empty())
                        .map(str::to_owned)
                        .collect();
                    Expression::Path(
                        if start.is_empty() { "." } else { start }.to_owned(),
                        fields,
                    )
                }
                _ => Expression::Literal(
                    serde_json::from_str(word).with_context(|| format!("unexpected {word}"))?,
                ),
            });
        }
        arguments.extend(piped);
        let expression = match function {
            Some(name) => Expression::Call(name.to_owned(), arguments),
            None => arguments
                .pop()
                .filter(|_| arguments.is_empty())
                .context("expected one value")?,
        };
        if words.next() != Some("|") {
            return Ok(expression);
        }
        piped = Some(expression);
    }
}

fn is_true(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(value) => *value,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
    }
}

fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

fn sorted(fields: &Map<String, Value>) -> BTreeMap<&String, &Value> {
    fields.iter().collect()
}

/// Go sorts keys and escapes HTML. The bytes matter, because a checksum of them restarts Pods.
fn to_json(value: &Value) -> String {
    let mut value = value.clone();
    value.sort_all_objects();
    value
        .to_string()
        .replace('<', "\\u003c")
        .replace('>', "\\u003e")
        .replace('&', "\\u0026")
}

/// The variables in scope, with the innermost last. The dot is the variable `.`.
type Scope = Vec<(String, Value)>;

/// The templates that `define` has named so far.
#[derive(Default)]
pub struct Templates(BTreeMap<String, Vec<Node>>);

impl Templates {
    /// Renders a file, and keeps its definitions for later files.
    pub fn render(&mut self, source: &str, data: &Value) -> Result<String> {
        let (nodes, end) = self.parse(&mut pieces(source)?.into_iter())?;
        ensure!(end.is_empty(), "unexpected {end}");
        self.execute(&nodes, data)
    }

    /// Returns the nodes up to an `else` or an `end`, and that word.
    fn parse<'a>(
        &mut self,
        pieces: &mut impl Iterator<Item = Piece<'a>>,
    ) -> Result<(Vec<Node>, &'a str)> {
        let expression = |words: &[&str]| pipeline(&mut words.iter().copied().peekable());
        let mut nodes = Vec::new();
        while let Some((text, words)) = pieces.next() {
            nodes.push(Node::Text(text.to_owned()));
            match words.as_slice() {
                [] => {}
                [word @ ("else" | "end")] => return Ok((nodes, word)),
                ["define", name] => {
                    let (body, _) = self.parse(pieces)?;
                    self.0.insert(name.trim_matches('"').to_owned(), body);
                }
                [keyword @ ("if" | "with" | "range"), rest @ ..] => {
                    let (declared, rest) = rest.split_at(
                        rest.iter()
                            .position(|word| *word == ":=")
                            .map_or(0, |at| at + 1),
                    );
                    let variables = declared
                        .iter()
                        .filter(|word| word.starts_with('$'))
                        .map(|word| (*word).to_owned())
                        .collect();
                    let (body, end) = self.parse(pieces)?;
                    let (otherwise, end) = if end == "else" {
                        self.parse(pieces)?
                    } else {
                        (Vec::new(), end)
                    };
                    ensure!(end == "end", "{keyword} has no end");
                    nodes.push(Node::Block {
                        keyword: (*keyword).to_owned(),
                        variables,
                        subject: expression(rest)?,
                        body,
                        otherwise,
                    });
                }
                [name, ":=", rest @ ..] => {
                    nodes.push(Node::Declare((*name).to_owned(), expression(rest)?))
                }
                words => nodes.push(Node::Print(expression(words)?)),
            }
        }
        Ok((nodes, ""))
    }

    fn execute(&self, nodes: &[Node], data: &Value) -> Result<String> {
        self.run(
            nodes,
            &mut Vec::new(),
            vec![
                ("$".to_owned(), data.clone()),
                (".".to_owned(), data.clone()),
            ],
        )
    }

    /// Runs nodes with further variables, which end with them.
    fn run(&self, nodes: &[Node], scope: &mut Scope, further: Scope) -> Result<String> {
        let outer = scope.len();
        let mut out = String::new();
        scope.extend(further);
        for node in nodes {
            match node {
                Node::Text(text) => out += text,
                Node::Print(expression) => out += &text(&self.evaluate(expression, scope)?),
                Node::Declare(name, expression) => {
                    scope.push((name.clone(), self.evaluate(expression, scope)?))
                }
                Node::Block {
                    keyword,
                    variables,
                    subject,
                    body,
                    otherwise,
                } => {
                    let subject = self.evaluate(subject, scope)?;
                    let rounds: Vec<(Value, &Value)> = match (keyword.as_str(), &subject) {
                        _ if !is_true(&subject) => Vec::new(),
                        ("range", Value::Array(items)) => items
                            .iter()
                            .enumerate()
                            .map(|(i, item)| (i.into(), item))
                            .collect(),
                        ("range", Value::Object(fields)) => sorted(fields)
                            .into_iter()
                            .map(|(key, value)| (key.as_str().into(), value))
                            .collect(),
                        ("range", other) => bail!("cannot iterate over {other}"),
                        _ => vec![(Value::Null, &subject)],
                    };
                    if rounds.is_empty() {
                        out += &self.run(otherwise, scope, Vec::new())?;
                    }
                    for (key, value) in rounds {
                        let mut further: Scope = variables
                            .iter()
                            .rev()
                            .cloned()
                            .zip([value.clone(), key])
                            .collect();
                        further.extend((keyword != "if").then(|| (".".to_owned(), value.clone())));
                        out += &self.run(body, scope, further)?;
                    }
                }
            }
        }
        scope.truncate(outer);
        Ok(out)
    }

    fn evaluate(&self, expression: &Expression, scope: &Scope) -> Result<Value> {
        match expression {
            Expression::Literal(value) => Ok(value.clone()),
            Expression::Path(start, fields) => {
                let (_, value) = scope
                    .iter()
                    .rfind(|(name, _)| name == start)
                    .with_context(|| format!("undefined variable {start}"))?;
                Ok(fields
                    .iter()
                    .fold(value, |value, field| &value[field])
                    .clone())
            }
            Expression::Call(name, arguments) => self.call(
                name,
                &arguments
                    .iter()
                    .map(|argument| self.evaluate(argument, scope))
                    .collect::<Result<Vec<_>>>()?,
            ),
        }
    }

    fn call(&self, name: &str, arguments: &[Value]) -> Result<Value> {
        Ok(match (name, arguments) {
            ("and" | "or", [first @ .., last]) => first
                .iter()
                .find(|value| is_true(value) == (name == "or"))
                .unwrap_or(last)
                .clone(),
            ("not", [value]) => (!is_true(value)).into(),
            ("eq" | "ne", [a, b]) => ((a == b) == (name == "eq")).into(),
            ("default", [fallback, value]) => {
                (if is_true(value) { value } else { fallback }).clone()
            }
            ("list", items) => items.into(),
            ("dict", []) => Map::new().into(),
            ("fromYaml", [Value::String(text)]) => yaml::parse(text)?,
            ("mergeOverwrite", [first, second]) => {
                let mut merged = first.clone();
                values::merge(&mut merged, second.clone());
                merged
            }
            ("index", [map, Value::String(key)]) => map[key].clone(),
            ("index", [list, Value::Number(at)]) => at
                .as_u64()
                .and_then(|at| list.get(at as usize))
                .context("index out of range")?
                .clone(),
            ("quote", [value]) => Value::from(text(value)).to_string().into(),
            ("toJson", [value]) => to_json(value).into(),
            ("sha256sum", [Value::String(text)]) => {
                hex::encode(ikada_pki::sha256(text.as_bytes())).into()
            }
            ("printf", [Value::String(format), values @ ..]) => {
                let values = values.iter().map(text).chain([String::new()]);
                format
                    .split("%s")
                    .zip(values)
                    .map(|(before, value)| format!("{before}{value}"))
                    .collect::<String>()
                    .into()
            }
            ("include", [Value::String(name), data]) => self
                .execute(
                    self.0
                        .get(name)
                        .with_context(|| format!("no template {name}"))?,
                    data,
                )?
                .into(),
            ("fail", [Value::String(message)]) => bail!("{message}"),
            _ => bail!("there is no function {name} for these arguments"),
        })
    }
}
