//! Finds the statements of a Rego module whose meaning changed in 0.4.0.
//!
//! It reads tokens, because the parser runs only in the evaluator's sandbox. It therefore follows
//! no value through a variable. A remark quotes nothing, because a module may come from a Secret.

use super::UpgradeImpact::{self, Broken, Changed};
use std::collections::BTreeMap;

/// With one of these imports, `not` holds for an undefined operand, as it did in 0.3.0.
const LENIENT_IMPORTS: [&str; 3] = ["future.keywords", "future.keywords.not", "rego.v2"];

/// Keywords, and the parts of `input` that every request has. Their parents are defined too.
const ALWAYS_DEFINED: &[&str] = &[
    "_",
    "as",
    "false",
    "in",
    "null",
    "true",
    "with",
    "input.parsed_body",
    "input.parsed_path",
    "input.parsed_query",
    "input.truncated_body",
    "input.attributes.destination.address.socketAddress.address",
    "input.attributes.destination.address.socketAddress.portValue",
    "input.attributes.source.address.socketAddress.address",
    "input.attributes.source.address.socketAddress.portValue",
    "input.attributes.request.time.seconds",
    "input.attributes.request.http.id",
    "input.attributes.request.http.protocol",
    "input.attributes.request.http.headers",
    "input.attributes.request.http.host",
    "input.attributes.request.http.method",
    "input.attributes.request.http.path",
    "input.attributes.request.http.scheme",
];

/// It is absent if it is zero, so a limit on it may rightly pass a request that lacks it.
const REQUEST_SIZE: &str = "input.attributes.request.http.size";

/// The beginnings of the names of the built-in functions that answer differently.
const CHANGED_BUILTINS: [&str; 6] = [
    "glob.match",
    "regex.",
    "re_match",
    "net.cidr_contains",
    "io.jwt.verify_",
    "io.jwt.decode_verify",
];

/// The beginnings of the names of common built-in functions that take only strings.
const STRING_BUILTINS: [&str; 7] = [
    "time.parse_",
    "regex.",
    "startswith",
    "endswith",
    "contains",
    "split",
    "substring",
];

pub(super) struct ModuleRemark {
    pub line: usize,
    pub impact: UpgradeImpact,
    pub text: &'static str,
}

/// A reference such as `a.b["c"]`, a literal, a line break or one other character.
struct RegoToken {
    text: String,
    line: usize,
    /// How many brackets enclose it. A bracket does not enclose itself.
    depth: usize,
}

impl RegoToken {
    fn is_reference(&self) -> bool {
        self.text
            .starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
    }

    /// Whether it is `in`, or a character of another operator.
    fn is_operator(&self) -> bool {
        matches!(
            &*self.text,
            "in" | "=" | "<" | ">" | "!" | "+" | "-" | "*" | "/" | "%"
        )
    }

    fn remark(&self, is_certain: bool, text: &'static str) -> ModuleRemark {
        ModuleRemark {
            line: self.line,
            impact: if is_certain { Broken } else { Changed },
            text,
        }
    }
}

/// Whether `reference` is `parent`, or a field at any depth below it.
fn is_within(reference: &str, parent: &str) -> bool {
    reference
        .strip_prefix(parent)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

fn is_string(text: &str) -> bool {
    text.starts_with(['"', '`'])
}

/// The length in bytes of the string literal at the start of `text`.
fn string_length(text: &str) -> usize {
    let is_raw = text.starts_with('`');
    let mut bytes = text.bytes().enumerate().skip(1);
    while let Some((at, byte)) = bytes.next() {
        match (byte, is_raw) {
            (b'`', true) | (b'"', false) => return at + 1,
            (b'\\', false) => _ = bytes.next(),
            _ => {}
        }
    }
    text.len()
}

/// The length in bytes of the number or the reference at the start of `text`.
fn reference_length(text: &str) -> usize {
    let mut rest = text;
    loop {
        rest = rest.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || "_.".contains(c));
        let key = rest.strip_prefix('[').filter(|key| is_string(key));
        match key.and_then(|key| key[string_length(key)..].strip_prefix(']')) {
            Some(after) => rest = after,
            None => return text.len() - rest.len(),
        }
    }
}

/// A value that `not` evaluates first, and that its rule has not required before.
struct NegatedOperand<'m> {
    token: &'m RegoToken,
    rule: &'m str,
    /// A comprehension over an undefined value is empty, and so it is defined.
    may_be_in_comprehension: bool,
}

pub(super) struct ModuleTokens(Vec<RegoToken>);

impl ModuleTokens {
    pub fn new(mut source: &str) -> Self {
        let mut tokens = Vec::new();
        let mut line = 1;
        let mut depth = 0_usize;
        while let Some(first) = source.chars().next() {
            let length = match first {
                '#' => source.find('\n').unwrap_or(source.len()),
                '"' | '`' => string_length(source),
                _ if first.is_ascii_alphanumeric() || first == '_' => reference_length(source),
                _ => first.len_utf8(),
            };
            let (written, rest) = source.split_at(length);
            source = rest;

            depth = depth.saturating_sub(usize::from(")]}".contains(first)));
            if !"# \t\r".contains(first) {
                let text = written.replace("[\"", ".").replace("\"]", "");
                tokens.push(RegoToken { text, line, depth });
            }
            depth += usize::from("([{".contains(first));
            line += written.matches('\n').count();
        }
        ModuleTokens(tokens)
    }

    /// The text of the token at `at + offset`. The module begins and ends with line breaks.
    fn text(&self, at: usize, offset: isize) -> &str {
        let token = at.checked_add_signed(offset).and_then(|at| self.0.get(at));
        token.map_or("\n", |token| &token.text)
    }

    /// A remark is certain if a `deny` is lost for a missing part of the request, and nothing else
    /// in the module reads that part, a field of it or a parent.
    pub fn negations(&self) -> Vec<ModuleRemark> {
        if self
            .0
            .iter()
            .any(|token| LENIENT_IMPORTS.contains(&token.text.as_str()))
        {
            return Vec::new();
        }

        let operands = self.negated_operands();
        let mut other_uses = BTreeMap::<&str, usize>::new();
        for token in &self.0 {
            *other_uses.entry(&token.text).or_default() += 1;
        }
        for operand in &operands {
            *other_uses.entry(&operand.token.text).or_default() -= 1;
        }

        let mut remarks = Vec::from_iter(operands.iter().map(|operand| {
            let name = operand.token.text.as_str();
            let is_certain = operand.rule == "deny"
                && name.starts_with("input.")
                && name != REQUEST_SIZE
                && !operand.may_be_in_comprehension
                && !other_uses.iter().any(|(other, count)| {
                    *count > 0 && (is_within(other, name) || is_within(name, other))
                });
            if is_certain {
                operand
                    .token
                    .remark(true, "does not deny a request that lacks the negated value")
            } else {
                operand
                    .token
                    .remark(false, "has a `not` that fails if its operand is undefined")
            }
        }));
        remarks.dedup_by_key(|remark| (remark.line, remark.impact));
        remarks
    }

    fn negated_operands(&self) -> Vec<NegatedOperand<'_>> {
        let mut operands = Vec::new();
        let mut rule = "";
        let mut required: Vec<&RegoToken> = Vec::new();
        let mut at = 0;
        while let Some(token) = self.0.get(at) {
            if token.text == "not" {
                let statement = self.statement_after(at);
                let may_be_in_comprehension = statement.iter().any(|it| it.text == "|");
                for token in sides_of_equality(statement).flat_map(evaluated_first) {
                    if !required.iter().any(|it| is_within(&it.text, &token.text)) {
                        operands.push(NegatedOperand {
                            token,
                            rule,
                            may_be_in_comprehension,
                        });
                    }
                }
                at += statement.len();
            } else if token.text == "else" {
                required.clear();
            } else if token.depth == 0 && token.is_reference() && self.text(at, -1) == "\n" {
                rule = &token.text;
                required.clear();
            } else if matches!(&*token.text, "]" | "}") {
                // A comprehension or an earlier body requires nothing of what follows it.
                required.retain(|it| it.depth <= token.depth);
            } else if token.is_reference() {
                required.push(token);
            }
            at += 1;
        }
        operands
    }

    fn statement_after(&self, at: usize) -> &[RegoToken] {
        let depth = self.0[at].depth;
        let rest = &self.0[at + 1..];
        let end = rest.iter().zip(&self.0[at..]).position(|(token, before)| {
            let is_separator = matches!(&*token.text, "\n" | ";") && !before.is_operator();
            token.depth < depth || (token.depth == depth && is_separator)
        });
        &rest[..end.unwrap_or(rest.len())]
    }

    pub fn changed_builtins(&self) -> Vec<ModuleRemark> {
        self.0
            .iter()
            .filter(|token| {
                CHANGED_BUILTINS
                    .iter()
                    .any(|name| token.text.starts_with(name))
            })
            .map(|token| token.remark(false, "calls a built-in function whose answers changed"))
            .collect()
    }

    pub fn changed_input(&self) -> Vec<ModuleRemark> {
        let mut remarks = Vec::new();
        for (at, token) in self
            .0
            .iter()
            .enumerate()
            .filter(|(_, it)| it.is_reference())
        {
            let text = if token.text.ends_with(".time") {
                "may take the request's time for a string, but it is an object"
            } else if token.text.ends_with(".size") && self.text(at, -2) != "to_number" {
                "may take the request's size for a string, but it is a number"
            } else {
                continue;
            };

            let is_changed_field =
                matches!(&*token.text, "input.attributes.request.time" | REQUEST_SIZE);
            // Any name but `input` may be an alias of the request.
            if is_changed_field || !token.text.starts_with("input.") {
                remarks.push(token.remark(is_changed_field && self.is_used_as_string(at), text));
            }
        }
        remarks
    }

    fn is_used_as_string(&self, at: usize) -> bool {
        let function = match self.text(at, -1) {
            "(" => self.text(at, -2),
            "," if self.text(at, -3) == "(" => self.text(at, -4),
            _ => "",
        };
        let operator_length = (1..=2)
            .take_while(|offset| matches!(self.text(at, *offset), "=" | "!" | "<" | ">"))
            .last();

        STRING_BUILTINS
            .iter()
            .any(|name| function.starts_with(name))
            || operator_length.is_some_and(|length| is_string(self.text(at, length + 1)))
    }
}

/// Splits a statement at `==`, which `not` does not evaluate as a call.
fn sides_of_equality(statement: &[RegoToken]) -> impl Iterator<Item = &[RegoToken]> {
    let depth = statement.first().map_or(0, |first| first.depth);
    let equality = statement
        .windows(2)
        .position(|pair| pair.iter().all(|it| it.depth == depth && it.text == "="));
    let (left, right) = statement.split_at(equality.unwrap_or(statement.len()));
    [left, right].into_iter()
}

/// The references of a negated statement that are arguments or keys. Every operator but `==` is a
/// call.
fn evaluated_first(statement: &[RegoToken]) -> impl Iterator<Item = &RegoToken> {
    let depth = statement.first().map_or(0, |first| first.depth);
    let has_operator = statement
        .iter()
        .any(|token| token.depth == depth && token.is_operator() && token.text != "=");

    statement
        .iter()
        .enumerate()
        .filter(move |(at, _)| statement.get(at + 1).is_none_or(|next| next.text != "("))
        .map(|(_, token)| token)
        .filter(move |token| token.is_reference() && (has_operator || token.depth > depth))
        .filter(|token| !ALWAYS_DEFINED.iter().any(|it| is_within(it, &token.text)))
}
