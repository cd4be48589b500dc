//! Carries out the tree.

use super::{
    Cause, Data, MAX_BYTES, TemplateError, check_size,
    functions::{Action, Builtin},
    lex::Place,
    tree::{Command, Node, Operand, Pipeline, Target, Term},
    value::Value,
};
use std::fmt::Display;

struct Run<'a> {
    data: &'a dyn Data,
    /// What the innermost `with` has found; outside of any the dot is the data.
    dot: Option<Value>,
    /// The innermost last.
    variables: Vec<(&'a str, Value)>,
    out: String,
}

/// The part of the template that an error is shown at.
#[derive(Clone, Copy)]
struct Site<'a>(Place, &'a dyn Display);

impl<'a> Site<'a> {
    fn of(operand: &'a Operand) -> Self {
        Site(operand.place, &operand.term)
    }

    fn error(self, cause: Cause) -> TemplateError {
        let Site((line, column), shown) = self;
        TemplateError::Execute {
            line,
            column,
            command: shown.to_string(),
            cause: Box::new(cause),
        }
    }
}

pub(super) fn render(nodes: &[Node], data: &dyn Data) -> Result<String, TemplateError> {
    let mut run = Run {
        data,
        dot: None,
        variables: Vec::new(),
        out: String::new(),
    };
    run.nodes(nodes)?;
    Ok(run.out)
}

impl<'a> Run<'a> {
    fn nodes(&mut self, nodes: &'a [Node]) -> Result<(), TemplateError> {
        for node in nodes {
            match node {
                Node::Text(text) => self.out.push_str(text),
                Node::Action(pipeline) => {
                    let value = self.pipeline(pipeline, false)?;
                    if pipeline.target.is_none() {
                        self.out.push_str(&value.to_string());
                    }
                }
                Node::Choice {
                    sets_dot,
                    arms,
                    otherwise,
                } => {
                    let dot = self.dot.clone();
                    let known = self.variables.len();
                    let mut chosen = otherwise;
                    for (condition, body) in arms {
                        let value = self.pipeline(condition, true)?;
                        if value.is_true() {
                            if *sets_dot {
                                self.dot = Some(value);
                            }
                            chosen = body;
                            break;
                        }
                    }
                    self.nodes(chosen)?;
                    self.dot = dot;
                    self.variables.truncate(known);
                }
            }
            if self.out.len() > MAX_BYTES {
                return Err(TemplateError::ResultTooLong);
            }
        }
        Ok(())
    }

    /// `optional`: the template is prepared for an empty value.
    fn pipeline(&mut self, pipeline: &'a Pipeline, optional: bool) -> Result<Value, TemplateError> {
        let mut value = None;
        for (i, command) in pipeline.commands.iter().enumerate() {
            value =
                Some(self.command(command, value, optional && i + 1 == pipeline.commands.len())?);
        }
        let value = value.ok_or(TemplateError::EmptyPipeline)?;
        match &pipeline.target {
            Some(Target {
                name, is_new: true, ..
            }) => self.variables.push((name, value.clone())),
            Some(Target { name, place, .. }) => {
                *self.variable(name, Site(*place, name))? = value.clone()
            }
            None => {}
        }
        Ok(value)
    }

    fn variable(&mut self, name: &str, site: Site<'_>) -> Result<&mut Value, TemplateError> {
        let found = self
            .variables
            .iter_mut()
            .rev()
            .find(|(known, _)| *known == name);
        found.map(|(_, value)| value).ok_or_else(|| {
            site.error(Cause::UnsetVariable {
                name: name.to_owned(),
            })
        })
    }

    fn command(
        &mut self,
        command: &'a Command,
        before: Option<Value>,
        optional: bool,
    ) -> Result<Value, TemplateError> {
        self.evaluate(
            &command.first,
            &command.arguments,
            before,
            optional,
            Site(command.first.place, command),
        )
    }

    /// An operand with what it is given, if anything.
    fn evaluate(
        &mut self,
        first: &'a Operand,
        arguments: &'a [Operand],
        before: Option<Value>,
        optional: bool,
        site: Site<'_>,
    ) -> Result<Value, TemplateError> {
        let has_arguments = !arguments.is_empty() || before.is_some();
        let value = match &first.term {
            Term::Function(name) => {
                let mut all: Vec<Value> = arguments
                    .iter()
                    .map(|a| self.evaluate(a, &[], None, false, site))
                    .collect::<Result<_, _>>()?;
                all.extend(before);
                let texts: Vec<String> = all.iter().map(Value::to_string).collect();
                Value::Text(self.data.call(name, &texts).map_err(|cause| {
                    site.error(Cause::Call {
                        function: name.to_owned(),
                        cause,
                    })
                })?)
            }
            Term::Builtin(builtin) => {
                builtin
                    .check_count(arguments.len() + usize::from(before.is_some()))
                    .map_err(|e| Site::of(first).error(e))?;
                self.builtin(builtin, arguments, before, optional, site)?
            }
            Term::Field(_, name) if has_arguments => {
                return Err(site.error(Cause::FieldWithArguments {
                    name: name.to_owned(),
                }));
            }
            other if has_arguments => {
                return Err(site.error(Cause::NotAFunction {
                    term: other.to_string(),
                }));
            }
            Term::Field(of, name) => self.field(of.as_deref(), name, optional, site)?,
            Term::Constant(value) => value.clone(),
            Term::Dot => self
                .dot
                .clone()
                .ok_or_else(|| site.error(Cause::UnsetDot))?,
            Term::Variable(name) => self.variable(name, site)?.clone(),
            Term::Group(pipeline) => self.pipeline(pipeline, optional)?,
        };
        if let Value::Text(text) = &value {
            check_size("the value", text.len()).map_err(|e| site.error(e))?;
        }
        Ok(value)
    }

    /// Only the data has fields.
    fn field(
        &mut self,
        of: Option<&str>,
        name: &str,
        optional: bool,
        site: Site<'_>,
    ) -> Result<Value, TemplateError> {
        let owner = match of {
            Some("$") => None,
            Some(variable) => Some(self.variable(variable, site)?.type_name()),
            None => self.dot.as_ref().map(Value::type_name),
        };
        if let Some(owner) = owner {
            return Err(site.error(Cause::FieldOfValue {
                name: name.to_owned(),
                type_name: owner,
            }));
        }
        let text = if optional {
            self.data.optional_field(name)
        } else {
            self.data.field(name)
        };
        text.map(Value::Text).ok_or_else(|| {
            site.error(Cause::UnknownField {
                name: name.to_owned(),
            })
        })
    }

    fn builtin(
        &mut self,
        builtin: &Builtin,
        arguments: &'a [Operand],
        before: Option<Value>,
        optional: bool,
        site: Site<'_>,
    ) -> Result<Value, TemplateError> {
        let mut values = Vec::new();
        for (i, argument) in arguments.iter().enumerate() {
            let has_next = i + 1 < arguments.len() || before.is_some();
            let optional = match builtin.action {
                Action::First(truth) => optional || (truth && has_next),
                Action::Test(_) => true,
                Action::Make(_) => false,
            };
            let value = self.evaluate(argument, &[], None, optional, Site::of(argument))?;
            if matches!(builtin.action, Action::First(truth) if truth == value.is_true()) {
                return Ok(value);
            }
            values.push(value);
        }
        values.extend(before);
        let result = match builtin.action {
            Action::First(_) => values.pop().ok_or(Cause::MissingArgument),
            Action::Test(test) => test(&values).map(Value::Truth),
            Action::Make(make) => make(&values),
        };
        result.map_err(|e| {
            site.error(Cause::Builtin {
                function: builtin.name,
                cause: Box::new(e),
            })
        })
    }
}
