//! Reads the words, symbols, numbers and strings of a module. The parser asks for the token that
//! it expects, and can return to an earlier [`Position`].

use super::Fault;
use crate::evaluator::{number::Number, value::Value};

/// The keywords of every version.
const KEYWORDS: [&str; 11] = [
    "as", "default", "else", "false", "import", "not", "null", "package", "some", "true", "with",
];
/// Longer symbols come before their prefixes.
const SYMBOLS: [&str; 28] = [
    ":=", "==", "!=", "<=", ">=", "$\"", "$`", "=", "<", ">", "+", "-", "*", "/", "%", "&", "|",
    "(", ")", "[", "]", "{", "}", ",", ";", ":", ".", "\"",
];

#[derive(Clone, Copy)]
pub(super) struct Position {
    /// The start of the next token.
    next: usize,
    /// The end of the previous token.
    end: usize,
    line: u32,
}

pub(super) struct Scanner<'a> {
    text: &'a str,
    pub position: Position,
    /// The keywords that the version or an import adds.
    pub keywords: Vec<&'static str>,
}

fn is_word_part(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || letter == '_'
}

impl<'a> Scanner<'a> {
    pub fn new(text: &'a str) -> Scanner<'a> {
        let mut scanner = Scanner {
            text: text.strip_prefix('\u{feff}').unwrap_or(text),
            position: Position {
                next: 0,
                end: 0,
                line: 1,
            },
            keywords: Vec::new(),
        };
        scanner.advance(0);
        scanner
    }

    pub fn line(&self) -> u32 {
        self.position.line
    }

    pub fn fault(&self, reason: impl Into<String>) -> Fault {
        Fault::new(self.line(), reason)
    }

    pub fn rest(&self) -> &'a str {
        &self.text[self.position.next..]
    }

    /// Consumes bytes, and the blanks and comments after them.
    pub fn advance(&mut self, bytes: usize) {
        let end = self.position.next + bytes;
        let mut rest = &self.text[end..];
        loop {
            rest = rest.trim_start_matches([' ', '\t', '\r', '\n']);
            if !rest.starts_with('#') {
                break;
            }
            rest = &rest[rest.find('\n').unwrap_or(rest.len())..];
        }
        let next = self.text.len() - rest.len();
        let lines = self.text[self.position.next..next].matches('\n').count();
        self.position = Position {
            next,
            end,
            line: self.position.line + lines as u32,
        };
    }

    /// Whether nothing stands between the previous token and the next.
    pub fn is_adjacent(&self) -> bool {
        self.position.end == self.position.next
    }

    pub fn is_on_new_line(&self) -> bool {
        self.text[self.position.end..self.position.next].contains('\n')
    }

    pub fn symbol(&self) -> &'static str {
        let rest = self.rest();
        if rest.starts_with(is_word_part) {
            return "";
        }
        let found = SYMBOLS.iter().find(|symbol| rest.starts_with(**symbol));
        found.copied().unwrap_or_default()
    }

    /// The next token if it is a name or a keyword, and else nothing.
    pub fn word(&self) -> &'a str {
        let rest = self.rest();
        if rest.starts_with(|first: char| first.is_ascii_digit()) {
            return "";
        }
        &rest[..rest.len() - rest.trim_start_matches(is_word_part).len()]
    }

    pub fn is_keyword(&self, word: &str) -> bool {
        KEYWORDS.contains(&word) || self.keywords.contains(&word)
    }

    /// Whether the next word is directly followed by one of these characters.
    pub fn word_precedes(&self, characters: &[char]) -> bool {
        self.rest()[self.word().len()..].starts_with(characters)
    }

    /// Whether this symbol or keyword is next. In `not.x`, the keyword is a name.
    pub fn is_at(&self, token: &str) -> bool {
        if !self.rest().starts_with(token) {
            return false;
        }
        if !token.starts_with(is_word_part) {
            return self.symbol() == token;
        }
        self.word() == token && self.is_keyword(token) && !self.word_precedes(&['.', '['])
    }

    pub fn take(&mut self, token: &str) -> bool {
        let is_found = self.is_at(token);
        if is_found {
            self.advance(token.len());
        }
        is_found
    }

    pub fn expect(&mut self, token: &str) -> Result<(), Fault> {
        match self.take(token) {
            true => Ok(()),
            false => Err(self.fault(format!("expected `{token}`"))),
        }
    }

    /// Takes a name or a keyword.
    pub fn take_word(&mut self) -> Result<String, Fault> {
        let word = self.word();
        if word.is_empty() {
            return Err(self.fault("expected a name"));
        }
        self.advance(word.len());
        Ok(word.to_owned())
    }

    /// Takes a word that is no keyword, or is the start of a reference.
    pub fn take_name(&mut self) -> Result<String, Fault> {
        let word = self.word();
        if self.is_keyword(word) && !self.word_precedes(&['.', '[']) {
            return Err(self.fault(format!("the keyword `{word}` is not expected here")));
        }
        self.take_word()
    }

    /// Takes a number, whose sign has been taken.
    pub fn take_number(&mut self, sign: &str) -> Result<Value, Fault> {
        let rest = self.rest();
        let digits = |from: usize| rest[from..].bytes().take_while(u8::is_ascii_digit).count();
        let mut length = digits(0);
        let mut is_valid = length < 2 || !rest.starts_with('0');
        if rest[length..].starts_with('.') {
            is_valid &= digits(length + 1) > 0;
            length += 1 + digits(length + 1);
        }
        is_valid &= length > 0;
        if rest[length..].starts_with(['e', 'E']) {
            length += 1 + usize::from(rest[length + 1..].starts_with(['+', '-']));
            is_valid &= digits(length) > 0;
            length += digits(length);
        }
        is_valid &= !rest[length..].starts_with(is_word_part);
        if !is_valid {
            return Err(self.fault("the number is not valid"));
        }
        let number = Number::parse(&format!("{sign}{}", &rest[..length]));
        let number = number.map(Value::Number);
        let number = number.ok_or_else(|| self.fault("an exponent is too large"))?;
        self.advance(length);
        Ok(number)
    }

    /// Takes the token of `skip` bytes that opens a string or a part of a template string, then
    /// the text, and then the quote or the brace that ends it. Returns the text and that end.
    pub fn take_text(
        &mut self,
        skip: usize,
        quote: char,
        is_template: bool,
    ) -> Result<(String, char), Fault> {
        let mut text = String::new();
        let mut letters = self.rest()[skip..].chars();
        let end = loop {
            match letters.next() {
                Some(end) if end == quote || (is_template && end == '{') => break end,
                Some('\\') if is_template && letters.as_str().starts_with('{') => {
                    text.extend(letters.next());
                }
                Some('\\') if quote == '"' => {
                    text.push('\\');
                    text.extend(letters.next());
                }
                Some(letter) if letter != '\n' || quote == '`' => text.push(letter),
                _ => return Err(self.fault("the string does not end")),
            }
        };
        if quote == '"' && text.contains('\\') {
            text = serde_json::from_str(&format!("\"{text}\""))
                .map_err(|_| self.fault("the string has an escape that is not valid"))?;
        }
        self.advance(self.rest().len() - letters.as_str().len());
        Ok((text, end))
    }
}
