//! Turns the syntax of a rule into its plan. It resolves names, and gives each nested call a step
//! of its own before the statement that contains it. OPA does the same, and it decides what `not`
//! covers: `not f(g(x))` fails if `g(x)` is undefined.

mod names;
mod terms;

use super::{
    Fault, guards, order,
    plan::{Action, Body, Branch, Root, Rule, Slot, Step, Term},
    references::constant_start,
    syntax::{self, Iteration, Kind, Operand, Statement},
    tree::{NodeId, Tree, constant_keys},
};
use crate::evaluator::value::Value;
use ikada_rego::OtherPackages;
use names::{Origin, Scope};
use std::collections::{BTreeMap, BTreeSet};

/// What the names in a module can refer to.
pub(super) struct Surroundings<'a> {
    pub tree: &'a Tree,
    pub module: &'a syntax::Module,
    pub position: usize,
    /// The first words of the rules of the module's package.
    pub rule_names: &'a BTreeSet<&'a str>,
    pub others: OtherPackages,
}

struct Lowering<'a> {
    around: &'a Surroundings<'a>,
    variables: Vec<String>,
    scopes: Vec<Scope>,
    /// The variables that are used without a declaration.
    implicit: BTreeMap<String, Slot>,
    needs: Vec<(NodeId, u32)>,
    undefined_data: Vec<(Vec<Value>, u32)>,
    replaced_data: Vec<Vec<Value>>,
    /// The steps of the innermost body so far.
    steps: Vec<Step>,
    line: u32,
}

pub(super) fn lower(rule: &syntax::Rule, around: &Surroundings<'_>) -> Result<Rule, Fault> {
    let branches = rule.branches.iter().map(|branch| {
        let lowering = Lowering {
            around,
            variables: Vec::new(),
            scopes: Vec::new(),
            implicit: BTreeMap::new(),
            needs: Vec::new(),
            undefined_data: Vec::new(),
            replaced_data: Vec::new(),
            steps: Vec::new(),
            line: branch.line,
        };
        let mut branch = lowering.branch(rule, branch)?;
        order::arrange(&mut branch)?;
        branch.guards = guards::of(&branch);
        Ok(branch)
    });
    Ok(Rule {
        module: around.position,
        branches: branches.collect::<Result<_, Fault>>()?,
        is_set: rule.is_set,
    })
}

impl Lowering<'_> {
    fn fault(&self, reason: impl Into<String>) -> Fault {
        Fault::new(self.line, reason)
    }

    fn push(&mut self, action: Action) {
        self.steps.push(Step {
            line: self.line,
            action,
            with: Vec::new(),
            is_negated: false,
        });
    }

    /// Adds a step that evaluates a term into a new variable.
    fn store(&mut self, term: Term) -> Slot {
        let slot = self.add_variable("");
        self.push(Action::bind(slot, term));
        slot
    }

    /// Lowers a term of a head, or the value of a `with`. It needs no further evaluation.
    fn plain(&mut self, term: &syntax::Term) -> Result<Term, Fault> {
        let term = self.term(term)?;
        Ok(match term.is_plain() {
            true => term,
            false => Term::Variable(self.store(term)),
        })
    }

    fn branch(mut self, rule: &syntax::Rule, branch: &syntax::Branch) -> Result<Branch, Fault> {
        self.check_not_root(&rule.name)?;
        self.scopes.push(Scope::of(&branch.body));
        let parameters = self.parameters(&rule.parameters)?;
        self.statements(&branch.body)?;
        let body_length = self.steps.len();
        let keys = rule.path[constant_keys(rule).count()..].iter();
        let keys = keys.map(|key| self.plain(key)).collect::<Result<_, _>>()?;
        if rule.is_default && !is_literal(&branch.value) {
            return Err(self.fault("a default value cannot have a reference or a call"));
        }
        if rule.is_default && !parameters.iter().all(|it| matches!(it, Term::Variable(_))) {
            return Err(self.fault("the parameters of a default function must be variables"));
        }
        let value = self.plain(&branch.value)?;
        self.check_body_is_kept(&branch.body, body_length)?;
        self.close_scope()?;
        Ok(Branch {
            line: branch.line,
            variables: self.variables,
            parameters,
            keys,
            value,
            body: Body {
                steps: self.steps,
                is_closed: false,
            },
            guards: Vec::new(),
            needs: self.needs,
            undefined_data: self.undefined_data,
            replaced_data: self.replaced_data,
        })
    }

    /// If the head adds steps to a body that is only `true`, OPA drops that statement, and with it
    /// its `not` and its `with`. The body has given the first `length` steps.
    fn check_body_is_kept(&self, body: &[Statement], length: usize) -> Result<(), Fault> {
        let mut statements = body.iter().filter(|it| !matches!(it.kind, Kind::Some(_)));
        let (Some(only), None) = (statements.next(), statements.next()) else {
            return Ok(());
        };
        let is_true = matches!(
            only.kind,
            Kind::Test(syntax::Term::Scalar(Value::Bool(true)))
        );
        let is_modified = only.is_negated || !only.with.is_empty();
        if is_true && is_modified && self.steps.len() > length {
            let reason = "OPA ignores `not true` and `true with` as the whole body here";
            return Err(Fault::new(only.line, reason));
        }
        Ok(())
    }

    fn parameters(&mut self, parameters: &[syntax::Term]) -> Result<Vec<Term>, Fault> {
        let names = parameters.iter().flat_map(syntax::Term::pattern_names);
        for name in BTreeSet::from_iter(names) {
            if matches!(name, "data" | "input") {
                return Err(self.fault(format!("a parameter cannot be named {name}")));
            }
            self.declare(name, Origin::Assigned)?;
        }
        let parameters = self.terms(parameters)?;
        if !self.steps.is_empty() || !parameters.iter().all(Term::is_pattern) {
            return Err(self.fault("a parameter can only have variables and constants"));
        }
        Ok(parameters)
    }

    /// Lowers a nested body. `inside` declares its variables and lowers it, in its own scope.
    fn nested<T>(
        &mut self,
        statements: &[Statement],
        inside: impl FnOnce(&mut Self) -> Result<T, Fault>,
    ) -> Result<(Body, T), Fault> {
        let outer = std::mem::take(&mut self.steps);
        self.scopes.push(Scope::of(statements));
        let result = inside(self)?;
        self.close_scope()?;
        let body = Body {
            steps: std::mem::replace(&mut self.steps, outer),
            is_closed: false,
        };
        Ok((body, result))
    }

    fn statements(&mut self, statements: &[Statement]) -> Result<(), Fault> {
        for statement in statements {
            self.statement(statement, |lowering| lowering.action(statement))?;
        }
        Ok(())
    }

    /// Adds the steps of a statement. Each gets its `with`, and only the last its `not`.
    fn statement(
        &mut self,
        statement: &Statement,
        action: impl FnOnce(&mut Self) -> Result<Option<Action>, Fault>,
    ) -> Result<(), Fault> {
        let outer_line = std::mem::replace(&mut self.line, statement.line);
        let with = statement.with.iter();
        let with = with.map(|(target, value)| self.replacement(target, value));
        let with = with.collect::<Result<Vec<_>, _>>()?;
        let first = self.steps.len();
        if let Some(action) = action(self)? {
            self.steps.push(Step {
                line: statement.line,
                action,
                with: Vec::new(),
                is_negated: statement.is_negated,
            });
        }
        for step in &mut self.steps[first..] {
            step.with.clone_from(&with);
        }
        self.line = outer_line;
        Ok(())
    }

    fn action(&mut self, statement: &Statement) -> Result<Option<Action>, Fault> {
        Ok(Some(match &statement.kind {
            Kind::Test(syntax::Term::Call(call))
                if statement.is_negated && call.name == ["print"] =>
            {
                return Err(self.fault("print cannot be negated"));
            }
            Kind::Test(syntax::Term::Call(call)) => self.call(call, None)?,
            Kind::Test(term) => Action::Test(self.term(term)?),
            Kind::Unify(left, right) => Action::Unify {
                left: self.term(left)?,
                right: self.term(right)?,
                is_assignment: false,
            },
            Kind::Assign(..) if statement.is_negated => {
                return Err(self.fault("`not` cannot be followed by an assignment"));
            }
            Kind::Assign(left, right) => self.assignment(left, right)?,
            Kind::Some(names) => {
                for name in names {
                    self.declare(name, Origin::Unused { line: self.line })?;
                }
                return Ok(None);
            }
            Kind::SomeIn(iteration) => self.some_in(iteration)?,
            Kind::Every(iteration, body) => self.every(iteration, body)?,
            Kind::Not(operand) => Action::Not(self.operand(operand)?),
            Kind::And(operands) => Action::And(self.operands(operands)?),
            Kind::Or(operands) => Action::Or(self.operands(operands)?),
        }))
    }

    fn assignment(&mut self, left: &syntax::Term, right: &syntax::Term) -> Result<Action, Fault> {
        if !is_assignable(left) {
            return Err(self.fault("only variables can be assigned to"));
        }
        let right = self.term(right)?;
        for name in left.pattern_names() {
            self.check_not_root(name)?;
            self.declare(name, Origin::Assigned)?;
        }
        Ok(Action::Unify {
            left: self.term(left)?,
            right,
            is_assignment: true,
        })
    }

    fn some_in(&mut self, iteration: &Iteration) -> Result<Action, Fault> {
        let (root, mut path) = self.base(&iteration.collection)?;
        let patterns = iteration.key.iter().chain([&iteration.value]);
        let names = patterns.flat_map(syntax::Term::pattern_names);
        for name in BTreeSet::from_iter(names) {
            if !matches!(name, "data" | "input") {
                self.declare(name, Origin::Assigned)?;
            }
        }
        path.push(match &iteration.key {
            Some(key) => self.term(key)?,
            None => Term::Variable(self.add_variable("")),
        });
        Ok(Action::Unify {
            left: self.term(&iteration.value)?,
            right: self.reference(root, path),
            is_assignment: false,
        })
    }

    fn every(&mut self, iteration: &Iteration, body: &[Statement]) -> Result<Action, Fault> {
        let collection = self.term(&iteration.collection)?;
        let collection = self.store(collection);
        let unused = Origin::Unused { line: self.line };
        let (body, (key, value)) = self.nested(body, |lowering| {
            let mut declare = |term: Option<&syntax::Term>| match term {
                Some(syntax::Term::Name(name)) => lowering.declare(name, unused),
                _ => Ok(lowering.add_variable("")),
            };
            let key = declare(iteration.key.as_ref())?;
            let value = declare(Some(&iteration.value))?;
            lowering.statements(body)?;
            Ok((key, value))
        })?;
        Ok(Action::Every {
            key,
            value,
            collection,
            body,
        })
    }

    fn operands(&mut self, operands: &[Operand]) -> Result<Vec<Body>, Fault> {
        operands.iter().map(|it| self.operand(it)).collect()
    }

    fn operand(&mut self, operand: &Operand) -> Result<Body, Fault> {
        if !operand.has_braces && matches!(operand.body[0].kind, Kind::Assign(..)) {
            return Err(self.fault("an assignment after `not`, `and` or `or` needs braces"));
        }
        let (body, ()) = self.nested(&operand.body, |it| it.statements(&operand.body))?;
        Ok(Body {
            is_closed: !operand.has_braces,
            ..body
        })
    }

    /// Builds a reference, and notes the rules that it needs.
    fn reference(&mut self, root: Root, path: Vec<Term>) -> Term {
        match root {
            Root::Variable(slot) if path.is_empty() => return Term::Variable(slot),
            Root::Data => {
                let reached = self.around.tree.reached_by(&path);
                if reached.is_empty() {
                    self.undefined_data.push((constant_start(&path), self.line));
                }
                let reached = reached.into_iter();
                self.needs.extend(reached.map(|node| (node, self.line)));
            }
            _ => {}
        }
        Term::Reference(root, path)
    }
}

fn is_literal(term: &syntax::Term) -> bool {
    use syntax::Term::*;
    match term {
        Scalar(_) | Comprehension(_) => true,
        Array(items) | Set(items) => items.iter().all(is_literal),
        Object(fields) => fields
            .iter()
            .all(|(key, value)| is_literal(key) && is_literal(value)),
        Template(parts) => parts
            .iter()
            .all(|part| matches!(&part.kind, Kind::Test(term) if is_literal(term))),
        Name(_) | Reference(..) | Call(_) => false,
    }
}

fn is_assignable(term: &syntax::Term) -> bool {
    match term {
        syntax::Term::Name(_) => true,
        syntax::Term::Array(items) => items.iter().all(is_assignable),
        syntax::Term::Object(fields) => fields.iter().all(|(_, value)| is_assignable(value)),
        _ => false,
    }
}
