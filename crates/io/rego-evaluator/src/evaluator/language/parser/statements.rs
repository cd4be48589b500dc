//! Parses the statements of a body.

use super::{
    super::syntax::{Iteration, Kind, Operand, Statement, Term},
    Fault, Parser,
};

impl Parser<'_> {
    pub(super) fn braced_body(&mut self) -> Result<Vec<Statement>, Fault> {
        self.scanner.expect("{")?;
        self.body("}")
    }

    /// Parses statements, and the symbol that ends them.
    pub(super) fn body(&mut self, end: &str) -> Result<Vec<Statement>, Fault> {
        if self.scanner.is_at(end) {
            return Err(self.scanner.fault("the body is empty"));
        }
        let mut body = Vec::new();
        loop {
            body.push(self.statement()?);
            if self.scanner.take(end) {
                return Ok(body);
            }
            if !self.scanner.take(";") && !self.scanner.is_on_new_line() {
                let reason = format!("expected a new line, `;` or `{end}`");
                return Err(self.scanner.fault(reason));
            }
        }
    }

    /// Parses a statement. It is `None` for a set alone, which after `if` is a body.
    pub(super) fn other_than_set(&mut self) -> Result<Option<Statement>, Fault> {
        let statement = self.statement()?;
        let is_set = matches!(statement.kind, Kind::Test(Term::Set(_)));
        Ok((!is_set).then_some(statement))
    }

    pub(super) fn statement(&mut self) -> Result<Statement, Fault> {
        self.nested(|parser| {
            let line = parser.scanner.line();
            parser.statement_start = parser.scanner.rest().len();
            let mut statement = if parser.scanner.take("some") {
                Statement::new(line, parser.some()?)
            } else if parser.scanner.take("every") {
                Statement::new(line, parser.every()?)
            } else {
                let first = parser.first_operand()?;
                parser.disjunction(first)?
            };
            parser.modifiers(&mut statement)?;
            Ok(statement)
        })
    }

    fn modifiers(&mut self, statement: &mut Statement) -> Result<(), Fault> {
        if !statement.with.is_empty() && self.scanner.is_at("with") {
            let inner = Operand::single(statement.clone());
            *statement = Statement::new(statement.line, Kind::And(vec![inner]));
        }
        while self.scanner.take("with") {
            let target = self.term()?;
            self.scanner.expect("as")?;
            statement.with.push((target, self.expression()?));
        }
        Ok(())
    }

    fn iteration(&mut self) -> Result<Option<Iteration>, Fault> {
        let Term::Call(mut call) = self.expression()? else {
            return Ok(None);
        };
        let is_membership = call.is_operator && call.name[0] == "internal";
        let collection = call.arguments.pop().filter(|_| is_membership);
        let parts = collection.zip(call.arguments.pop());
        Ok(parts.map(|(collection, value)| Iteration {
            key: call.arguments.pop(),
            value,
            collection,
        }))
    }

    fn some(&mut self) -> Result<Kind, Fault> {
        if let Some(iteration) = self.attempt(Self::iteration) {
            return Ok(Kind::SomeIn(iteration));
        }
        let mut names = vec![self.scanner.take_name()?];
        while self.scanner.take(",") {
            names.push(self.scanner.take_name()?);
        }
        Ok(Kind::Some(names))
    }

    fn every(&mut self) -> Result<Kind, Fault> {
        let has_variables = |iteration: &Iteration| {
            let mut both = iteration.key.iter().chain([&iteration.value]);
            both.all(|term| matches!(term, Term::Name(_)))
        };
        match self.iteration()?.filter(has_variables) {
            Some(iteration) => Ok(Kind::Every(iteration, self.braced_body()?)),
            None => Err(self.scanner.fault("expected `every key, value in …`")),
        }
    }

    fn is_imported(&self, keyword: &str) -> bool {
        self.scanner.keywords.contains(&keyword)
    }

    fn is_at_connective(&self) -> bool {
        self.scanner.is_at("and") || self.scanner.is_at("or")
    }

    /// At the start of a statement, braces are a body only if `and` or `or` follows them.
    fn first_operand(&mut self) -> Result<Operand, Fault> {
        if !self.scanner.is_at("{") {
            return self.operand();
        }
        if self.is_imported("and") || self.is_imported("or") {
            let body = self.attempt(|parser| {
                let operand = parser.operand()?;
                Ok(parser.is_at_connective().then_some(operand))
            });
            if let Some(body) = body {
                return Ok(body);
            }
        }
        let statement = self.simple()?;
        if self.is_at_connective() {
            let reason = "an operand of `and` or `or` that begins with `{` must be a body";
            return Err(self.scanner.fault(reason));
        }
        Ok(Operand::single(statement))
    }

    fn disjunction(&mut self, first: Operand) -> Result<Statement, Fault> {
        let mut operands = vec![self.conjunction(first)?];
        while self.scanner.take("or") {
            let next = self.operand()?;
            operands.push(self.conjunction(next)?);
        }
        Ok(connect(operands, Kind::Or)?.body.remove(0))
    }

    fn conjunction(&mut self, first: Operand) -> Result<Operand, Fault> {
        let mut operands = vec![first];
        while self.scanner.take("and") {
            operands.push(self.operand()?);
        }
        connect(operands, Kind::And)
    }

    fn operand(&mut self) -> Result<Operand, Fault> {
        let line = self.scanner.line();
        if !self.scanner.take("not") {
            return self.positive_operand();
        }
        let statement = match self.is_imported("not") {
            true => Statement::new(line, Kind::Not(self.positive_operand()?)),
            false => Statement {
                is_negated: true,
                ..self.simple()?
            },
        };
        Ok(Operand::single(statement))
    }

    fn positive_operand(&mut self) -> Result<Operand, Fault> {
        if self.scanner.is_at("{") {
            let starts_with_parenthesis = self.scanner.rest()[1..].trim_start().starts_with('(');
            let body = self.braced_body()?;
            let is_union = matches!(
                &body[0].kind,
                Kind::Test(Term::Call(call)) if call.is_operator && call.name == ["or"]
            );
            if is_union && !starts_with_parenthesis {
                let reason = "`{… | …}` as an operand may be a body or a comprehension";
                return Err(Fault::new(body[0].line, reason));
            }
            return Ok(Operand {
                body,
                has_braces: true,
            });
        }
        let has_groups = ["and", "not", "or"].iter().any(|it| self.is_imported(it));
        if has_groups
            && self.scanner.is_at("(")
            && let Some(group) = self.attempt(|parser| parser.nested(Self::group))
        {
            return Ok(Operand::single(group));
        }
        self.simple().map(Operand::single)
    }

    /// Parses a statement in parentheses. It is `None` if they only hold a term.
    fn group(&mut self) -> Result<Option<Statement>, Fault> {
        self.scanner.expect("(")?;
        let first = self.operand()?;
        if first.has_braces && !self.is_at_connective() {
            return Ok(None);
        }
        let mut statement = self.disjunction(first)?;
        self.modifiers(&mut statement)?;
        self.scanner.expect(")")?;
        let is_logical = matches!(statement.kind, Kind::And(_) | Kind::Or(_) | Kind::Not(_));
        let is_group = is_logical || statement.is_negated || !statement.with.is_empty();
        Ok(is_group.then_some(statement))
    }

    fn simple(&mut self) -> Result<Statement, Fault> {
        let line = self.scanner.line();
        let left = self.expression()?;
        let kind = if self.scanner.take(":=") {
            Kind::Assign(left, self.expression()?)
        } else if self.scanner.take("=") {
            Kind::Unify(left, self.expression()?)
        } else {
            Kind::Test(left)
        };
        Ok(Statement::new(line, kind))
    }
}

fn connect(mut operands: Vec<Operand>, kind: fn(Vec<Operand>) -> Kind) -> Result<Operand, Fault> {
    if operands.len() == 1 {
        return Ok(operands.remove(0));
    }
    let is_print = |statement: &Statement| {
        matches!(&statement.kind, Kind::Test(Term::Call(call)) if call.name == ["print"])
            && !statement.is_negated
    };
    let line = operands[0].body[0].line;
    if operands.iter().any(|it| it.body.iter().all(is_print)) {
        return Err(Fault::new(line, "print cannot be an operand"));
    }
    Ok(Operand::single(Statement::new(line, kind(operands))))
}
