//! Tokens of a template.

const OPEN: &str = "{{";
const CLOSE: &str = "}}";

/// What stands between `{{` and `}}`.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Token<'a> {
    Blank,
    Pipe,
    Close,
    LeftParen,
    RightParen,
    /// `:=`
    Declare,
    /// `=`
    Assign,
    Dot,
    /// With its `$`.
    Variable(&'a str),
    /// Without its dot.
    Field(&'a str),
    Word(&'a str),
    Text(String),
    Number(&'a str),
    /// Go reads it, or complains of it where it stands.
    Other(&'a str),
    /// Nothing can be read from here on.
    Error(String),
}

/// Line, from 1, and bytes before a place in it.
pub(super) type Place = (usize, usize);

/// Reads from the front; what is read is gone.
#[derive(Clone)]
pub(super) struct Lexer<'a> {
    rest: &'a str,
    /// Of `rest`.
    place: Place,
}

/// The blanks that separate tokens.
fn is_blank(c: char) -> bool {
    matches!(c, ' ' | '\t' | '\r' | '\n')
}

fn is_word(c: char) -> bool {
    c == '_' || c.is_alphanumeric()
}

/// `%#U`
fn code_point(c: char) -> String {
    format!("U+{:04X} '{c}'", c as u32)
}

impl<'a> Lexer<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        Lexer {
            rest: text,
            place: (1, 0),
        }
    }

    fn take(&mut self, bytes: usize) -> &'a str {
        let (taken, rest) = self.rest.split_at(bytes);
        self.rest = rest;
        match taken.rfind('\n') {
            Some(last) => {
                self.place = (
                    self.place.0 + taken.matches('\n').count(),
                    taken.len() - last - 1,
                )
            }
            None => self.place.1 += taken.len(),
        }
        taken
    }

    fn take_while(&mut self, fits: impl Fn(char) -> bool) -> &'a str {
        self.take(self.rest.find(|c| !fits(c)).unwrap_or(self.rest.len()))
    }

    /// Where the next token begins.
    pub(super) fn place(&self) -> Place {
        self.place
    }

    /// Text up to the next action, and whether there is one. Markers beside the braces (`{{-`,
    /// `-}}`) take the blanks next to them away.
    pub(super) fn text(&mut self) -> (&'a str, bool) {
        let rest = self.rest;
        let Some(end) = rest.find(OPEN) else {
            return (self.take(rest.len()), false);
        };
        let text = self.take(end);
        self.take(OPEN.len());
        let trims = self
            .rest
            .strip_prefix('-')
            .is_some_and(|r| r.starts_with(is_blank));
        if trims {
            // With the blank that makes a marker of it.
            self.take(2);
        }
        (
            if trims {
                text.trim_end_matches(is_blank)
            } else {
                text
            },
            true,
        )
    }

    /// Skips a comment, which is an action of its own, if there is one here.
    pub(super) fn comment(&mut self) -> Option<Result<(), &'static str>> {
        let comment = self.rest.strip_prefix("/*")?;
        let Some(end) = comment.find("*/") else {
            return Some(Err("unclosed comment"));
        };
        self.take(end + 4);
        Some(if self.close() {
            Ok(())
        } else {
            Err("comment ends before closing delimiter")
        })
    }

    /// Takes the end of an action, if it is here.
    fn close(&mut self) -> bool {
        let rest = self.rest;
        if rest.starts_with(CLOSE) {
            self.take(CLOSE.len());
            return true;
        }
        let blanks = rest.len() - rest.trim_start_matches(is_blank).len();
        if blanks > 0 && rest[blanks..].starts_with("-}}") {
            self.take(blanks + 1 + CLOSE.len());
            self.take_while(is_blank);
            return true;
        }
        false
    }

    pub(super) fn next(&mut self) -> Token<'a> {
        if self.close() {
            return Token::Close;
        }
        let rest = self.rest;
        let mut chars = rest.chars();
        let Some(first) = chars.next() else {
            return Token::Error("unclosed action".to_owned());
        };
        match first {
            c if is_blank(c) => {
                self.take_while(is_blank);
                Token::Blank
            }
            '|' => self.sign(1, Token::Pipe),
            '(' => self.sign(1, Token::LeftParen),
            ')' => self.sign(1, Token::RightParen),
            '=' => self.sign(1, Token::Assign),
            ':' if rest.starts_with(":=") => self.sign(2, Token::Declare),
            '$' => {
                let name = self.take(rest.len() - chars.as_str().trim_start_matches(is_word).len());
                self.ended(Token::Variable(name))
            }
            '"' | '`' => self.quoted(first),
            '\'' => self.character(),
            '.' if chars.next().is_some_and(is_word) => {
                self.take(1);
                let name = self.take_while(is_word);
                self.ended(Token::Field(name))
            }
            '.' => self.sign(1, Token::Dot),
            '+' | '-' | '0'..='9' => {
                let number = self.take_while(|c| is_word(c) || matches!(c, '+' | '-' | '.'));
                if number.parse::<f64>().is_ok() {
                    Token::Number(number)
                } else {
                    Token::Error(format!("bad number syntax: {}", crate::quote(number)))
                }
            }
            c if is_word(c) => {
                let word = self.take_while(is_word);
                self.ended(Token::Word(word))
            }
            c if c.is_ascii_graphic() => Token::Other(self.take(1)),
            c => Token::Error(format!(
                "unrecognized character in action: {}",
                code_point(c)
            )),
        }
    }

    /// The next token, which is left where it is.
    pub(super) fn peek(&self) -> Token<'a> {
        self.clone().next()
    }

    /// Takes the next token if it is this one.
    pub(super) fn skip(&mut self, token: &Token<'_>) -> bool {
        self.peek() == *token && self.next() == *token
    }

    /// The next token that is no blank.
    pub(super) fn next_filled(&mut self) -> Token<'a> {
        self.skip(&Token::Blank);
        self.next()
    }

    fn sign(&mut self, bytes: usize, token: Token<'a>) -> Token<'a> {
        self.take(bytes);
        token
    }

    /// A name must be followed by something that ends names.
    fn ended(&self, token: Token<'a>) -> Token<'a> {
        match self.rest.chars().next() {
            Some(c) if !is_blank(c) && !".,|:()".contains(c) && !self.rest.starts_with(CLOSE) => {
                Token::Error(format!("bad character {}", code_point(c)))
            }
            _ => token,
        }
    }

    /// Go takes single quotes for one character, which is not supported here. Mostly a string was
    /// meant.
    fn character(&mut self) -> Token<'a> {
        let rest = self.rest;
        let mut escaped = false;
        let end = rest.char_indices().skip(1).find(|(_, c)| {
            let ends = *c == '\n' || (!escaped && *c == '\'');
            escaped = !escaped && *c == '\\';
            ends
        });
        let Some((end, '\'')) = end else {
            return Token::Error("unterminated character constant".to_owned());
        };
        let whole = self.take(end + 1);
        match whole[1..end].chars().count() {
            0 => Token::Error("invalid syntax".to_owned()),
            2.. if !whole[1..].starts_with('\\') => {
                Token::Error(format!("malformed character constant: {whole}"))
            }
            _ => Token::Other(whole),
        }
    }

    fn quoted(&mut self, quote: char) -> Token<'a> {
        let rest = self.rest;
        let mut escaped = false;
        let end = rest.char_indices().skip(1).find(|(_, c)| {
            let ends = !escaped && (*c == quote || (quote == '"' && *c == '\n'));
            escaped = quote == '"' && !escaped && *c == '\\';
            ends
        });
        match end {
            Some((end, c)) if c == quote => {
                let whole = self.take(end + 1);
                if quote == '`' {
                    return Token::Text(whole[1..end].to_owned());
                }
                // The escapes that JSON and Go share.
                serde_json::from_str(whole)
                    .map_or_else(|_| Token::Error("invalid syntax".to_owned()), Token::Text)
            }
            _ if quote == '`' => Token::Error("unterminated raw quoted string".to_owned()),
            _ => Token::Error("unterminated quoted string".to_owned()),
        }
    }
}
