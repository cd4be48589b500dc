//! Lowers terms and calls.

use super::{
    super::{
        functions::Function,
        plan::{Action, Body, Comprehension, Root, Slot, Term},
        syntax::{self, Collection, Kind, Statement},
        values,
    },
    Fault, Lowering,
};
use crate::evaluator::value::Value;
use std::collections::{BTreeMap, BTreeSet};

fn constants(terms: &[Term]) -> Option<Vec<Value>> {
    terms.iter().map(|term| term.constant().cloned()).collect()
}

impl Lowering<'_> {
    pub(super) fn terms(&mut self, terms: &[syntax::Term]) -> Result<Vec<Term>, Fault> {
        terms.iter().map(|term| self.term(term)).collect()
    }

    pub(super) fn term(&mut self, term: &syntax::Term) -> Result<Term, Fault> {
        Ok(match term {
            syntax::Term::Scalar(value) => Term::Constant(value.clone()),
            syntax::Term::Name(_) | syntax::Term::Reference(..) => {
                let (root, path) = self.base(term)?;
                self.reference(root, path)
            }
            syntax::Term::Array(items) => {
                let items = self.terms(items)?;
                constants(&items).map_or(Term::Array(items), |it| Term::Constant(it.into()))
            }
            syntax::Term::Set(items) => {
                let items = self.terms(items)?;
                constants(&items).map_or(Term::Set(items), |it| Term::Constant(values::set(it)))
            }
            syntax::Term::Object(fields) => self.object(fields)?,
            syntax::Term::Call(call) => {
                let slot = self.add_variable("");
                let action = self.call(call, Some(slot))?;
                self.push(action);
                Term::Variable(slot)
            }
            syntax::Term::Comprehension(comprehension) => self.comprehension(comprehension)?,
            syntax::Term::Template(parts) => {
                let arguments = parts.iter().map(|part| self.values_of(part));
                let arguments = arguments.collect::<Result<_, _>>()?;
                let slot = self.add_variable("");
                self.push(Action::Call {
                    function: Function::Template,
                    arguments,
                    result: Some(Term::Variable(slot)),
                });
                Term::Variable(slot)
            }
        })
    }

    /// Lowers a term to a reference that keys can be added to.
    pub(super) fn base(&mut self, term: &syntax::Term) -> Result<(Root, Vec<Term>), Fault> {
        match term {
            syntax::Term::Name(name) => Ok(self.name(name)),
            syntax::Term::Reference(root, keys) => {
                let (root, mut path) = self.base(root)?;
                path.extend(self.terms(keys)?);
                Ok((root, path))
            }
            other => {
                let slot = match self.term(other)? {
                    Term::Variable(slot) => slot,
                    term => self.store(term),
                };
                Ok((Root::Variable(slot), Vec::new()))
            }
        }
    }

    /// The fields are evaluated in the order of their constant keys. Of two with the same key, the
    /// later one counts.
    fn object(&mut self, fields: &[(syntax::Term, syntax::Term)]) -> Result<Term, Fault> {
        let mut sorted = BTreeMap::new();
        let mut others = Vec::new();
        for (key, value) in fields {
            match key {
                syntax::Term::Scalar(scalar) => drop(sorted.insert(scalar, (key, value))),
                _ => others.push((key, value)),
            }
        }
        let mut lowered = Vec::new();
        for (key, value) in sorted.into_values().chain(others) {
            lowered.push((self.term(key)?, self.term(value)?));
        }
        let constant = lowered
            .iter()
            .map(|(key, value)| Some((key.constant()?.clone(), value.constant()?.clone())))
            .collect::<Option<BTreeMap<_, _>>>();
        Ok(constant.map_or(Term::Object(lowered), |it| Term::Constant(it.into())))
    }

    fn comprehension(&mut self, written: &syntax::Comprehension) -> Result<Term, Fault> {
        let (body, (key, value)) = self.nested(&written.body, |lowering| {
            lowering.statements(&written.body)?;
            let body_length = lowering.steps.len();
            let key = written.key.as_ref().map(|key| lowering.plain(key));
            let head = (key.transpose()?, lowering.plain(&written.value)?);
            lowering
                .check_body_is_kept(&written.body, body_length)
                .map(|()| head)
        })?;
        Ok(Term::Comprehension(Box::new(Comprehension {
            collection: written.collection,
            key,
            value,
            body,
        })))
    }

    /// The set of the values of a term that may be undefined: a part of a template string, or an
    /// argument of `print`.
    fn values_of(&mut self, part: &Statement) -> Result<Term, Fault> {
        let Kind::Test(term) = &part.kind else {
            return Err(self.fault("expected a term"));
        };
        if let syntax::Term::Scalar(value) = term {
            return Ok(Term::Constant(BTreeSet::from([value.clone()]).into()));
        }
        let slot = self.add_variable("");
        let (body, ()) = self.nested(&[], |lowering| {
            lowering.statement(part, |it| Ok(Some(Action::bind(slot, it.term(term)?))))
        })?;
        Ok(Term::Comprehension(Box::new(Comprehension {
            collection: Collection::Set,
            key: None,
            value: Term::Variable(slot),
            body: Body {
                is_closed: true,
                ..body
            },
        })))
    }

    /// Lowers a call. One that is a statement has no `output`, and may take its result as a further
    /// argument.
    pub(super) fn call(
        &mut self,
        call: &syntax::Call,
        output: Option<Slot>,
    ) -> Result<Action, Fault> {
        let (function, arity) = self.function(call)?;
        let name = call.name.join(".");
        let fault = |reason: String| Err(Fault::new(call.line, reason));
        let mut arguments = Vec::new();
        for argument in &call.arguments {
            arguments.push(match function {
                Function::Print => {
                    let part = Statement::new(call.line, Kind::Test(argument.clone()));
                    self.values_of(&part)?
                }
                _ => self.term(argument)?,
            });
        }
        let count = arguments.len();
        let result = match (function, arity, output) {
            (Function::Print, _, Some(_)) => return fault("print has no value".to_owned()),
            (Function::Assumed, _, None) => arguments.pop(),
            (_, Some(arity), None) if count == arity + 1 => arguments.pop(),
            (_, Some(arity), _) if count != arity => {
                return fault(format!("{name} takes {arity} arguments, and gets {count}"));
            }
            _ => output.map(Term::Variable),
        };
        if let Err(reason) = function.check_constants(&arguments) {
            return fault(reason);
        }
        Ok(Action::Call {
            function,
            arguments,
            result,
        })
    }
}
