//! Splits GraphQL into tokens, and steps through them.

use super::{
    super::args::{Defined, Outcome, Stop, array, require},
    node,
};
use crate::evaluator::value::Value;
use std::{collections::VecDeque, str::Chars};

const MAX_DEPTH: usize = 100;
const SIGNS: [&str; 14] = [
    "...", "!", "$", "&", "(", ")", ":", "=", "@", "[", "]", "{", "}", "|",
];

#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Kind {
    Sign,
    Name,
    Integer,
    Float,
    Text,
    Block,
    #[default]
    End,
}

#[derive(Default)]
pub(super) struct Token<'a> {
    pub(super) kind: Kind,
    pub(super) text: String,
    /// The comments that precede it.
    comments: Vec<&'a str>,
}

fn is_control(c: char) -> bool {
    c < ' ' && c != '\t'
}

fn split_while(text: &str, fits: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|c| !fits(c)).unwrap_or(text.len()))
}

fn after_digits(text: &str) -> Outcome<&str> {
    let (digits, rest) = split_while(text, |c| c.is_ascii_digit());
    require(!digits.is_empty())?;
    Ok(rest)
}

/// Returns the kind of the number that starts a text, and the rest.
fn number(text: &str) -> Outcome<(Kind, &str)> {
    let unsigned = text.strip_prefix('-').unwrap_or(text);
    let after_integer = after_digits(unsigned)?;
    require(!unsigned.starts_with('0') || unsigned.len() == after_integer.len() + 1)?;
    let mut rest = after_integer;
    if let Some(decimals) = rest.strip_prefix('.') {
        rest = after_digits(decimals)?;
    }
    if let Some(exponent) = rest.strip_prefix(['e', 'E']) {
        rest = after_digits(exponent.strip_prefix(['+', '-']).unwrap_or(exponent))?;
    }
    let is_integer = rest.len() == after_integer.len();
    Ok((
        if is_integer {
            Kind::Integer
        } else {
            Kind::Float
        },
        rest,
    ))
}

fn hexadecimal(digits: &str) -> Option<u32> {
    let is_valid = digits.len() <= 8 && !digits.starts_with('+');
    u32::from_str_radix(digits, 16).ok().filter(|_| is_valid)
}

/// Reads what follows `\u`. Half a surrogate pair becomes U+FFFD.
fn unicode_escape(chars: &mut Chars<'_>) -> Option<char> {
    if let Some(braced) = chars.as_str().strip_prefix('{') {
        let (digits, rest) = braced.split_once('}')?;
        *chars = rest.chars();
        return char::from_u32(hexadecimal(digits)?);
    }
    let (digits, mut rest) = chars.as_str().split_at_checked(4)?;
    let first = hexadecimal(digits)? as u16;
    let second = rest
        .strip_prefix("\\u")
        .and_then(|it| hexadecimal(it.get(..4)?));
    let c = char::decode_utf16([first, second.unwrap_or_default() as u16]).next()?;
    if c.as_ref().is_ok_and(|c| c.len_utf16() == 2) {
        rest = &rest[6..];
    }
    *chars = rest.chars();
    Some(c.unwrap_or(char::REPLACEMENT_CHARACTER))
}

/// Reads what follows `"`, and returns it with the rest.
fn string(text: &str) -> Option<(String, &str)> {
    let mut chars = text.chars();
    let mut read = String::new();
    loop {
        read.push(match chars.next().filter(|c| !is_control(*c))? {
            '"' => return Some((read, chars.as_str())),
            '\\' => match chars.next()? {
                itself @ ('"' | '/' | '\\') => itself,
                'b' => '\u{8}',
                'f' => '\u{c}',
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                'u' => unicode_escape(&mut chars)?,
                _ => return None,
            },
            plain => plain,
        });
    }
}

/// Reads what follows `"""`, and returns it with the rest.
fn block(mut rest: &str) -> Option<(String, &str)> {
    let mut read = String::new();
    loop {
        let (quotes, after) = split_while(rest, |c| c == '"');
        if quotes.len() >= 3 {
            read += &quotes[3..];
            return Some((
                dedent(&read.replace("\r\n", "\n").replace('\r', "\n")),
                after,
            ));
        }
        if let Some(after) = rest.strip_prefix(r#"\""""#) {
            read += r#"""""#;
            rest = after;
        } else {
            let mut chars = rest.chars();
            read.push(
                chars
                    .next()
                    .filter(|c| !is_control(*c) || "\r\n".contains(*c))?,
            );
            rest = chars.as_str();
        }
    }
}

/// Removes the common indentation, and blank lines at both ends. In OPA, the first line counts.
fn dedent(text: &str) -> String {
    let indentation = |line: &str| line.find(|c| c != ' ' && c != '\t');
    let common = text.split('\n').filter_map(indentation).min().unwrap_or(0);
    let lines = text.split('\n').enumerate();
    let lines = lines.map(|(at, line)| line.get(at.min(1) * common..).unwrap_or_default());
    let mut lines = Vec::from_iter(lines.skip_while(|line| indentation(line).is_none()));
    while lines.last().is_some_and(|line| indentation(line).is_none()) {
        lines.pop();
    }
    lines.join("\n")
}

/// Reads the token that starts a text, and returns its kind, its value and the rest.
fn token(text: &str) -> Outcome<(Kind, String, &str)> {
    if let Some(content) = text.strip_prefix(r#"""""#) {
        let (value, rest) = block(content).defined()?;
        return Ok((Kind::Block, value, rest));
    }
    if let Some(content) = text.strip_prefix('"') {
        let (value, rest) = string(content).defined()?;
        return Ok((Kind::Text, value, rest));
    }
    let (kind, rest) = match SIGNS.iter().find_map(|sign| text.strip_prefix(sign)) {
        Some(rest) => (Kind::Sign, rest),
        None if text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_') => {
            let (_, rest) = split_while(text, |c| c.is_ascii_alphanumeric() || c == '_');
            (Kind::Name, rest)
        }
        None => number(text)?,
    };
    Ok((kind, text[..text.len() - rest.len()].to_owned(), rest))
}

/// The tokens that have not been read.
pub(super) struct Parser<'a> {
    next: Token<'a>,
    later: VecDeque<Token<'a>>,
    depth: usize,
}

impl<'a> Parser<'a> {
    pub(super) fn new(mut rest: &'a str) -> Outcome<Self> {
        let mut later = VecDeque::new();
        let mut comments = Vec::new();
        loop {
            rest = rest.trim_start_matches([' ', '\t', '\r', '\n', ',', '\u{feff}']);
            if rest.starts_with('#') {
                let (comment, after) = split_while(rest, |c| !is_control(c));
                comments.push(comment);
                rest = after;
                continue;
            }
            let (kind, text, after) = match rest {
                "" => (Kind::End, String::new(), rest),
                _ => token(rest)?,
            };
            rest = after;
            later.push_back(Token {
                kind,
                text,
                comments: std::mem::take(&mut comments),
            });
            if kind == Kind::End {
                return Ok(Parser {
                    next: later.pop_front().unwrap_or_default(),
                    later,
                    depth: 0,
                });
            }
        }
    }

    pub(super) fn peek(&self) -> &Token<'a> {
        &self.next
    }

    pub(super) fn advance(&mut self) -> Token<'a> {
        std::mem::replace(&mut self.next, self.later.pop_front().unwrap_or_default())
    }

    /// Whether this sign or keyword is next.
    pub(super) fn is_at(&self, word: &str) -> bool {
        matches!(self.next.kind, Kind::Sign | Kind::Name) && self.next.text == word
    }

    pub(super) fn eat(&mut self, word: &str) -> bool {
        self.is_at(word).then(|| self.advance()).is_some()
    }

    pub(super) fn expect(&mut self, word: &str) -> Outcome<()> {
        require(self.eat(word))
    }

    /// Skips a keyword where OPA also takes a string with the same text for it.
    pub(super) fn eat_loosely(&mut self, word: &str) -> bool {
        (self.next.text == word).then(|| self.advance()).is_some()
    }

    pub(super) fn name(&mut self) -> Outcome {
        require(self.next.kind == Kind::Name)?;
        Ok(self.advance().text.into())
    }

    /// Returns the comments before the next token.
    pub(super) fn comments(&self) -> Value {
        let comment = |text: &&str| node([("Value", (*text).into())]);
        node([("List", array(self.next.comments.iter().map(comment)))])
    }

    /// Reads a description, if one is next. Its comments are then those of the next token too.
    pub(super) fn description(&mut self, shares_comments: bool) -> Option<String> {
        let is_string = matches!(self.next.kind, Kind::Text | Kind::Block);
        let description = is_string.then(|| self.advance())?;
        if shares_comments {
            self.next.comments.splice(..0, description.comments);
        }
        Some(description.text)
    }

    /// Reads items up to a closing sign, which it does not skip.
    pub(super) fn items_until(
        &mut self,
        close: &str,
        mut item: impl FnMut(&mut Self) -> Outcome,
    ) -> Outcome<Vec<Value>> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err(Stop::Unsupported("meets more than 100 levels"));
        }
        let mut items = Vec::new();
        while !self.is_at(close) {
            items.push(item(self)?);
        }
        self.depth -= 1;
        Ok(items)
    }

    /// Reads one or more items between two signs, if the first is next. It also returns the
    /// comments after the last item.
    pub(super) fn enclosed(
        &mut self,
        [open, close]: [&str; 2],
        item: impl FnMut(&mut Self) -> Outcome,
    ) -> Outcome<(Value, Value)> {
        if !self.eat(open) {
            return Ok((Value::Null, Value::Null));
        }
        let items = self.items_until(close, item)?;
        require(!items.is_empty())?;
        let comments = self.comments();
        self.advance();
        Ok((items.into(), comments))
    }
}
