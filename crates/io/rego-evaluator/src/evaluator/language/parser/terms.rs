//! Parses terms and the operators between them.

use super::{
    super::syntax::{Call, Collection, Comprehension, Kind, Statement, Term},
    Fault, Parser,
};
use crate::evaluator::value::Value;

/// The built-in and the precedence of an operator other than `in`, which has the lowest.
fn operator(symbol: &str) -> Option<(&'static str, u8)> {
    Some(match symbol {
        "==" => ("equal", 0),
        "!=" => ("neq", 0),
        "<" => ("lt", 0),
        "<=" => ("lte", 0),
        ">" => ("gt", 0),
        ">=" => ("gte", 0),
        "|" => ("or", 1),
        "&" => ("and", 2),
        "+" => ("plus", 3),
        "-" => ("minus", 3),
        "*" => ("mul", 4),
        "/" => ("div", 4),
        "%" => ("rem", 4),
        _ => return None,
    })
}

fn operation(line: u32, name: &str, arguments: Vec<Term>) -> Term {
    Term::Call(Call {
        line,
        name: name.split('.').map(str::to_owned).collect(),
        arguments,
        is_operator: true,
    })
}

impl Parser<'_> {
    /// Parses terms with operators, where a comma cannot end a list's item.
    pub(super) fn expression(&mut self) -> Result<Term, Fault> {
        self.nested(|parser| {
            let line = parser.scanner.line();
            let mut left = parser.operations(0)?;
            let with_key = parser.attempt(|parser| {
                if !parser.scanner.take(",") {
                    return Ok(None);
                }
                let value = parser.operations(0)?;
                Ok(parser.scanner.take("in").then_some(value))
            });
            if let Some(value) = with_key {
                let arguments = vec![left, value, parser.operations(0)?];
                left = operation(line, "internal.member_3", arguments);
            }
            parser.memberships(left)
        })
    }

    /// Parses the rest of a list's item, whose first term has been read.
    fn item_from(&mut self, first: Term) -> Result<Term, Fault> {
        self.nested(|parser| {
            let left = parser.operations_from(first, 0)?;
            parser.memberships(left)
        })
    }

    fn item(&mut self) -> Result<Term, Fault> {
        let first = self.term()?;
        self.item_from(first)
    }

    fn memberships(&mut self, mut left: Term) -> Result<Term, Fault> {
        let line = self.scanner.line();
        while self.scanner.take("in") {
            self.descend()?;
            left = operation(line, "internal.member_2", vec![left, self.operations(0)?]);
        }
        Ok(left)
    }

    fn operations(&mut self, lowest: u8) -> Result<Term, Fault> {
        let first = self.term()?;
        self.operations_from(first, lowest)
    }

    fn operations_from(&mut self, mut left: Term, lowest: u8) -> Result<Term, Fault> {
        loop {
            let symbol = self.scanner.symbol();
            let Some((name, level)) = operator(symbol).filter(|(_, level)| *level >= lowest) else {
                return Ok(left);
            };
            let line = self.scanner.line();
            self.descend()?;
            self.scanner.advance(symbol.len());
            left = operation(line, name, vec![left, self.operations(level + 1)?]);
        }
    }

    /// Parses a term without operators.
    pub(super) fn term(&mut self) -> Result<Term, Fault> {
        self.nested(|parser| {
            let line = parser.scanner.line();
            if !parser.scanner.take("-") {
                let root = parser.root()?;
                return parser.suffixes(root);
            }
            if parser.scanner.word().is_empty() {
                return parser.scanner.take_number("-").map(Term::Scalar);
            }
            let arguments = vec![Term::Scalar(0.into()), parser.term()?];
            Ok(operation(line, "minus", arguments))
        })
    }

    fn root(&mut self) -> Result<Term, Fault> {
        let scanner = &mut self.scanner;
        let constants = [
            ("null", Value::Null),
            ("true", Value::Bool(true)),
            ("false", Value::Bool(false)),
        ];
        if let Some((_, value)) = constants.into_iter().find(|(word, _)| scanner.take(word)) {
            return Ok(Term::Scalar(value));
        }
        match scanner.word() {
            "" => {}
            "contains" => return scanner.take_word().map(Term::Name),
            "and" | "or" if scanner.word_precedes(&['(']) => {
                return scanner.take_word().map(Term::Name);
            }
            // Only a statement may begin with a reference such as `default.x`.
            word if scanner.is_keyword(word) && scanner.rest().len() != self.statement_start => {
                return Err(scanner.fault(format!("the keyword `{word}` is not expected here")));
            }
            _ => return scanner.take_name().map(Term::Name),
        }
        match scanner.rest().chars().next() {
            Some(quote @ ('"' | '`')) => {
                let (text, _) = scanner.take_text(1, quote, false)?;
                Ok(Term::Scalar(text.into()))
            }
            Some('0'..='9' | '.') => scanner.take_number("").map(Term::Scalar),
            _ if scanner.is_at("$\"") => self.template('"'),
            _ if scanner.is_at("$`") => self.template('`'),
            _ if scanner.take("[") => self.array(),
            _ if scanner.take("{") => self.set_or_object(),
            _ if scanner.take("(") => {
                let inner = self.expression()?;
                self.scanner.expect(")")?;
                Ok(inner)
            }
            _ => Err(scanner.fault("expected a term")),
        }
    }

    /// Parses `.key` or `[key]`, if it is next.
    pub(super) fn key(&mut self) -> Result<Option<Term>, Fault> {
        if self.scanner.take(".") {
            self.descend()?;
            if !self.scanner.is_adjacent() {
                return Err(self.scanner.fault("expected a name directly after `.`"));
            }
            return Ok(Some(Term::Scalar(self.scanner.take_word()?.into())));
        }
        if !self.scanner.take("[") {
            return Ok(None);
        }
        self.descend()?;
        let key = self.expression()?;
        self.scanner.expect("]")?;
        Ok(Some(key))
    }

    /// Parses the keys and the arguments that directly follow a term.
    pub(super) fn suffixes(&mut self, mut term: Term) -> Result<Term, Fault> {
        while self.scanner.is_adjacent() {
            let line = self.scanner.line();
            if self.scanner.take("(") {
                let name = term.dotted_name();
                let name = name.ok_or_else(|| Fault::new(line, "only a name can be called"))?;
                let arguments = self.list(Vec::new(), ")")?;
                term = match name == ["set"] && arguments.is_empty() {
                    true => Term::Set(Vec::new()),
                    false => Term::Call(Call {
                        line,
                        name,
                        arguments,
                        is_operator: false,
                    }),
                };
                continue;
            }
            let Some(key) = self.key()? else { break };
            match &mut term {
                Term::Reference(_, path) => path.push(key),
                Term::Scalar(_) | Term::Template(_) => {
                    return Err(Fault::new(line, "only a collection has keys"));
                }
                _ => term = Term::Reference(Box::new(term), vec![key]),
            }
        }
        Ok(term)
    }

    /// Parses the remaining items of a list, and its end.
    pub(super) fn list(&mut self, mut items: Vec<Term>, end: &str) -> Result<Vec<Term>, Fault> {
        while self.has_next_item(items.is_empty(), end)? {
            items.push(self.item()?);
        }
        Ok(items)
    }

    fn has_next_item(&mut self, is_first: bool, end: &str) -> Result<bool, Fault> {
        if !is_first && !self.scanner.take(",") && !self.scanner.is_at(end) {
            return Err(self.scanner.fault(format!("expected `,` or `{end}`")));
        }
        Ok(!self.scanner.take(end))
    }

    /// Parses the body of a comprehension, if one is next. In `[a | b, c]`, the bar is a union.
    fn comprehension(
        &mut self,
        collection: Collection,
        key: Option<&Term>,
        value: &Term,
    ) -> Result<Option<Term>, Fault> {
        let start = self.scanner.position;
        if !self.scanner.take("|") {
            return Ok(None);
        }
        let end = match collection {
            Collection::Array => "]",
            Collection::Set | Collection::Object => "}",
        };
        match self.body(end) {
            Ok(body) => Ok(Some(Term::Comprehension(Box::new(Comprehension {
                collection,
                key: key.cloned(),
                value: value.clone(),
                body,
            })))),
            Err(_) if self.scanner.is_at(",") => {
                self.scanner.position = start;
                Ok(None)
            }
            Err(fault) => Err(fault),
        }
    }

    fn array(&mut self) -> Result<Term, Fault> {
        if self.scanner.take("]") {
            return Ok(Term::Array(Vec::new()));
        }
        let first = self.term()?;
        if let Some(found) = self.comprehension(Collection::Array, None, &first)? {
            return Ok(found);
        }
        let first = self.item_from(first)?;
        self.list(vec![first], "]").map(Term::Array)
    }

    fn set_or_object(&mut self) -> Result<Term, Fault> {
        if self.scanner.take("}") {
            return Ok(Term::Object(Vec::new()));
        }
        let first = self.term()?;
        if let Some(found) = self.comprehension(Collection::Set, None, &first)? {
            return Ok(found);
        }
        let first = self.item_from(first)?;
        if !self.scanner.take(":") {
            return self.list(vec![first], "}").map(Term::Set);
        }
        let value = self.term()?;
        if let Some(found) = self.comprehension(Collection::Object, Some(&first), &value)? {
            return Ok(found);
        }
        let mut fields = vec![(first, self.item_from(value)?)];
        while self.has_next_item(false, "}")? {
            let key = self.item()?;
            self.scanner.expect(":")?;
            fields.push((key, self.item()?));
        }
        Ok(Term::Object(fields))
    }

    fn template(&mut self, quote: char) -> Result<Term, Fault> {
        if !self.is_v1 {
            return Err(self.scanner.fault("a template string needs Rego v1"));
        }
        let mut parts = Vec::new();
        let mut opening = "$\"".len();
        loop {
            let line = self.scanner.line();
            let (text, end) = self.scanner.take_text(opening, quote, true)?;
            parts.push(Statement::new(line, Kind::Test(Term::Scalar(text.into()))));
            if end == quote {
                return Ok(Term::Template(parts));
            }
            let part = self.statement()?;
            let is_term = matches!(part.kind, Kind::Test(_)) && !part.is_negated;
            if !is_term || !self.scanner.is_at("}") {
                let reason = "a template string takes one term between braces";
                return Err(self.scanner.fault(reason));
            }
            parts.push(part);
            opening = "}".len();
        }
    }
}
