//! From tokens to the tree.

use super::{
    Cause, MAX_DEPTH, Template, TemplateError, check_size, format, functions,
    lex::{Lexer, Token},
    tree::{Command, Node, Operand, Pipeline, Target, Term, Uses},
    unsupported,
    value::Value,
};

/// What Go knows and this does not.
const GO_ONLY: &[&str] = &[
    "block", "break", "call", "continue", "define", "html", "js", "nil", "println", "range",
    "template", "urlquery",
];
const KEYWORDS: &[&str] = &["if", "with", "else", "end"];
const GROUP: &str = "parenthesized pipeline";

struct Parser<'a> {
    lexer: Lexer<'a>,
    functions: &'a [&'a str],
    /// Where the action that is being read begins.
    line: usize,
    depth: usize,
    /// Those in scope.
    variables: Vec<&'a str>,
    /// Inside of `with`. Elsewhere the dot is the data, which is no value.
    has_dot: bool,
    uses: Uses,
}

/// What ends a list of nodes.
enum Stop<'a> {
    Eof,
    End,
    /// With the `if` or `with` that follows it.
    Else(Option<&'a str>),
}

pub(super) fn template(text: &str, functions: &[&str]) -> Result<Template, TemplateError> {
    let mut parser = Parser {
        lexer: Lexer::new(text),
        functions,
        line: 1,
        depth: 0,
        variables: Vec::new(),
        has_dot: false,
        uses: Uses::default(),
    };
    let cause = match check_size("the template", text.len()).and_then(|()| parser.nodes()) {
        Ok((nodes, Stop::Eof)) => {
            return Ok(Template {
                nodes,
                uses: parser.uses,
            });
        }
        Ok((_, Stop::End)) => Cause::UnexpectedEnd,
        Ok((_, Stop::Else(_))) => Cause::UnexpectedElse,
        Err(cause) => cause,
    };
    Err(TemplateError::Parse {
        line: parser.line,
        cause: Box::new(cause),
    })
}

impl<'a> Parser<'a> {
    fn nodes(&mut self) -> Result<(Vec<Node>, Stop<'a>), Cause> {
        let mut nodes = Vec::new();
        loop {
            let (text, more) = self.lexer.text();
            if !text.is_empty() {
                nodes.push(Node::Text(text.to_owned()));
            }
            self.line = self.lexer.place().0;
            if !more {
                return Ok((nodes, Stop::Eof));
            }
            if let Some(comment) = self.lexer.comment() {
                comment.map_err(|message| Cause::Lexical(message.to_owned()))?;
                continue;
            }
            let start = self.lexer.clone();
            match self.lexer.next_filled() {
                Token::Word(keyword @ ("if" | "with")) => {
                    nodes.push(self.nested(|p| p.choice(keyword))?)
                }
                Token::Word(keyword @ ("else" | "end")) => return Ok((nodes, self.stop(keyword)?)),
                _ => {
                    self.lexer = start;
                    nodes.push(Node::Action(self.pipeline("command")?));
                }
            }
        }
    }

    /// What follows `else` or `end`.
    fn stop(&mut self, keyword: &str) -> Result<Stop<'a>, Cause> {
        match (keyword, self.lexer.next_filled()) {
            ("end", Token::Close) => Ok(Stop::End),
            ("else", Token::Close) => Ok(Stop::Else(None)),
            ("else", Token::Word(next @ ("if" | "with"))) => Ok(Stop::Else(Some(next))),
            (_, token) => Err(unexpected(&token, keyword)),
        }
    }

    /// All recursion goes through here.
    fn nested<T>(&mut self, read: impl FnOnce(&mut Self) -> Result<T, Cause>) -> Result<T, Cause> {
        if self.depth == MAX_DEPTH {
            return Err(Cause::TooDeep);
        }
        self.depth += 1;
        let result = read(self);
        self.depth -= 1;
        result
    }

    /// From after `if` or `with` to its `end`.
    fn choice(&mut self, keyword: &str) -> Result<Node, Cause> {
        let sets_dot = keyword == "with";
        let had_dot = self.has_dot;
        let known = self.variables.len();
        let mut arms = Vec::new();
        let (otherwise, stop) = loop {
            let condition = self.pipeline(keyword)?;
            self.has_dot |= sets_dot;
            let (body, stop) = self.nodes()?;
            self.has_dot = had_dot;
            arms.push((condition, body));
            match stop {
                Stop::Else(Some(next)) if next == keyword => {}
                Stop::Else(Some(next)) => return Err(unexpected(&Token::Word(next), "input")),
                Stop::Else(None) => break self.nodes()?,
                stop => break (Vec::new(), stop),
            }
        };
        self.variables.truncate(known);
        match stop {
            Stop::End => Ok(Node::Choice {
                sets_dot,
                arms,
                otherwise,
            }),
            Stop::Else(_) => Err(Cause::SecondElse),
            Stop::Eof => Err(Cause::UnexpectedEof),
        }
    }

    /// Up to the end of the action, or of the parentheses. `context`: what errors call it.
    fn pipeline(&mut self, context: &str) -> Result<Pipeline, Cause> {
        let target = self.target()?;
        let mut commands: Vec<Command> = Vec::new();
        loop {
            let command = self.command(context)?;
            let end = self.lexer.next();
            match end {
                Token::Close if context == GROUP => return Err(Cause::UnclosedParen),
                Token::RightParen if context != GROUP => {
                    return Err(Cause::UnexpectedParen);
                }
                _ => {}
            }
            let command = command.ok_or_else(|| Cause::MissingValue {
                context: context.to_owned(),
            })?;
            self.note(&command, commands.last())?;
            commands.push(command);
            if end != Token::Pipe {
                break;
            }
        }
        match commands
            .iter()
            .skip(1)
            .position(|c| matches!(c.first.term, Term::Constant(_) | Term::Dot))
        {
            Some(i) => Err(Cause::NotExecutable { stage: i + 2 }),
            None => Ok(Pipeline { target, commands }),
        }
    }

    fn target(&mut self) -> Result<Option<Target>, Cause> {
        self.lexer.skip(&Token::Blank);
        let mut ahead = self.lexer.clone();
        let Token::Variable(name) = ahead.next() else {
            return Ok(None);
        };
        let sign @ (Token::Declare | Token::Assign) = ahead.next_filled() else {
            return Ok(None);
        };
        if name == "$" {
            return Err(unsupported(name));
        }
        let place = std::mem::replace(&mut self.lexer, ahead).place();
        self.variables.push(name);
        Ok(Some(Target {
            place,
            name: name.to_owned(),
            is_new: sign == Token::Declare,
        }))
    }

    /// Up to what ends it, which is left; `None` when there is nothing before that.
    fn command(&mut self, context: &str) -> Result<Option<Command>, Cause> {
        let mut operands = Vec::new();
        loop {
            let separated = self.lexer.skip(&Token::Blank) || operands.is_empty();
            if matches!(
                self.lexer.peek(),
                Token::Pipe | Token::Close | Token::RightParen
            ) {
                let mut all = operands.into_iter();
                return Ok(all.next().map(|first| Command {
                    first,
                    arguments: all.collect(),
                }));
            }
            if !separated {
                return Err(unexpected(&self.lexer.next(), "operand"));
            }
            operands.push(self.operand(if operands.is_empty() {
                context
            } else {
                "operand"
            })?);
        }
    }

    fn operand(&mut self, context: &str) -> Result<Operand, Cause> {
        let mut place = self.lexer.place();
        let term = match self.lexer.next() {
            Token::Text(text) => Term::Constant(Value::Text(text)),
            Token::Number(number) => Term::Constant(Value::Integer(
                integer(number).ok_or_else(|| unsupported(number))?,
            )),
            Token::Word(word) if !KEYWORDS.contains(&word) => self.word(word)?,
            Token::Dot if self.has_dot => Term::Dot,
            Token::Dot => return Err(unsupported(".")),
            Token::Field(name) => self.field(None, name),
            Token::Variable(name) if name != "$" && !self.variables.contains(&name) => {
                return Err(Cause::UndeclaredVariable {
                    name: name.to_owned(),
                });
            }
            Token::Variable(variable) => match self.lexer.peek() {
                Token::Field(name) => {
                    place = self.lexer.place();
                    self.lexer.next();
                    self.field(Some(variable), name)
                }
                Token::Error(error) => return Err(Cause::Lexical(error)),
                _ if variable == "$" => return Err(unsupported(variable)),
                _ => Term::Variable(variable.to_owned()),
            },
            Token::LeftParen => Term::Group(self.nested(|p| p.pipeline(GROUP))?),
            token => return Err(unexpected(&token, context)),
        };
        Ok(Operand { place, term })
    }

    fn field(&mut self, of: Option<&str>, name: &str) -> Term {
        self.uses.fields.insert(name.to_owned());
        Term::Field(of.map(str::to_owned), name.to_owned())
    }

    fn word(&mut self, word: &str) -> Result<Term, Cause> {
        if let Ok(truth) = word.parse() {
            Ok(Term::Constant(Value::Truth(truth)))
        } else if self.functions.contains(&word) {
            Ok(Term::Function(word.to_owned()))
        } else if let Some(builtin) = functions::named(word) {
            self.uses.builtins.insert(builtin.name);
            Ok(Term::Builtin(builtin))
        } else if GO_ONLY.contains(&word) {
            Err(unsupported(word))
        } else {
            Err(Cause::UndefinedFunction {
                name: word.to_owned(),
            })
        }
    }

    /// Looks at the constants that a function gets, for its branch may not be taken when the
    /// template is tried out.
    fn note(&mut self, command: &Command, before: Option<&Command>) -> Result<(), Cause> {
        let mut constants = command
            .arguments
            .iter()
            .chain(before.map(|c| &c.first))
            .map(|operand| match &operand.term {
                Term::Constant(value) => Some(value.to_string()),
                _ => None,
            });
        match &command.first.term {
            Term::Function(name) => self
                .uses
                .arguments
                .extend(constants.map(|known| (name.clone(), known))),
            Term::Builtin(builtin) if builtin.name == "printf" => {
                format::check(&constants.next().flatten().unwrap_or_default())?
            }
            _ => {}
        }
        Ok(())
    }
}

/// A zero in front makes it octal.
fn integer(number: &str) -> Option<i64> {
    i64::from_str_radix(
        number,
        if number.trim_start_matches(['+', '-']).starts_with('0') {
            8
        } else {
            10
        },
    )
    .ok()
}

/// The error for a token that cannot stand here.
fn unexpected(token: &Token<'_>, context: &str) -> Cause {
    let shown = match token {
        Token::Error(error) => return Cause::Lexical(error.clone()),
        Token::Other(other) => return unsupported(other),
        Token::Word(word) if KEYWORDS.contains(word) => format!("<{word}>"),
        Token::Word(text) | Token::Variable(text) | Token::Number(text) => crate::quote(text),
        Token::Text(text) => crate::quote(text),
        Token::Field(name) => format!(".{name}"),
        Token::Dot => "<.>".to_owned(),
        Token::Blank => crate::quote(" "),
        Token::Pipe => crate::quote("|"),
        Token::Close => crate::quote("}}"),
        Token::LeftParen => crate::quote("("),
        Token::RightParen => crate::quote(")"),
        Token::Declare => crate::quote(":="),
        Token::Assign => crate::quote("="),
    };
    Cause::UnexpectedToken {
        token: shown,
        context: context.to_owned(),
    }
}
