//! The grammar of operations, and the parts that schemas share with it.

use super::{
    super::args::{Outcome, Stop, require},
    node,
    tokens::{Kind, Parser},
};
use crate::evaluator::value::Value;

pub(super) const BRACES: [&str; 2] = ["{", "}"];
pub(super) const PARENTHESES: [&str; 2] = ["(", ")"];
pub(super) const OPERATIONS: [&str; 3] = ["query", "mutation", "subscription"];

/// The numbers of the field `Kind` of a value.
#[derive(Clone, Copy)]
pub(super) enum ValueKind {
    Variable,
    Integer,
    Float,
    Text,
    Block,
    Boolean,
    Null,
    Enum,
    List,
    Object,
}

/// Whether a value may have variables.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Variables {
    Allowed,
    Forbidden,
}

impl Parser<'_> {
    pub(super) fn query_document(&mut self) -> Outcome {
        let mut operations = Vec::new();
        let mut fragments = Vec::new();
        while self.peek().kind != Kind::End {
            let description = self.description(true);
            if self.is_at("fragment") {
                fragments.push(self.fragment(description.unwrap_or_default())?);
            } else {
                operations.push(self.operation(description)?);
            }
        }
        Ok(node([
            ("Operations", operations.into()),
            ("Fragments", fragments.into()),
        ]))
    }

    fn operation(&mut self, description: Option<String>) -> Outcome {
        let is_bare = description.is_none() && self.is_at("{");
        require(is_bare || OPERATIONS.iter().any(|word| self.is_at(word)))?;
        Ok(node([
            ("Description", description.unwrap_or_default().into()),
            (
                "Comment",
                if is_bare {
                    Value::Null
                } else {
                    self.comments()
                },
            ),
            ("Operation", self.name().unwrap_or("query".into())),
            ("Name", self.name().unwrap_or("".into())),
            ("VariableDefinitions", self.variable_definitions()?),
            ("Directives", self.directives(Variables::Allowed)?),
            ("SelectionSet", self.selections()?),
        ]))
    }

    fn fragment(&mut self, description: String) -> Outcome {
        let comments = self.comments();
        self.advance();
        require(!self.is_at("on"))?;
        Ok(node([
            ("Description", description.into()),
            ("Comment", comments),
            ("Name", self.name()?),
            ("VariableDefinition", self.variable_definitions()?),
            ("TypeCondition", self.name_after("on")?),
            ("Directives", self.directives(Variables::Allowed)?),
            ("SelectionSet", self.selections()?),
        ]))
    }

    pub(super) fn name_after(&mut self, word: &str) -> Outcome {
        self.expect(word)?;
        self.name()
    }

    fn variable_definitions(&mut self) -> Outcome {
        let definition = |parser: &mut Self| {
            Ok(node([
                (
                    "Description",
                    parser.description(true).unwrap_or_default().into(),
                ),
                ("Comment", parser.comments()),
                ("Variable", parser.name_after("$")?),
                ("Type", parser.declared_type()?),
                ("DefaultValue", parser.default_value()?),
                ("Directives", parser.directives(Variables::Allowed)?),
                ("Used", false.into()),
            ]))
        };
        Ok(self.enclosed(PARENTHESES, definition)?.0)
    }

    fn selections(&mut self) -> Outcome {
        require(self.is_at("{"))?;
        Ok(self.enclosed(BRACES, Self::selection)?.0)
    }

    fn selection(&mut self) -> Outcome {
        let comments = self.comments();
        if !self.eat("...") {
            return self.field(comments);
        }
        let condition = if self.eat_loosely("on") {
            self.name()?
        } else if let Ok(name) = self.name() {
            let directives = self.directives(Variables::Allowed)?;
            return Ok(node([
                ("Comment", comments),
                ("Name", name),
                ("Directives", directives),
            ]));
        } else {
            "".into()
        };
        Ok(node([
            ("Comment", comments),
            ("TypeCondition", condition),
            ("Directives", self.directives(Variables::Allowed)?),
            ("SelectionSet", self.selections()?),
        ]))
    }

    fn field(&mut self, comments: Value) -> Outcome {
        let alias = self.name()?;
        let name = if self.eat(":") {
            self.name()?
        } else {
            alias.clone()
        };
        Ok(node([
            ("Comment", comments),
            ("Alias", alias),
            ("Name", name),
            ("Arguments", self.arguments(Variables::Allowed)?),
            ("Directives", self.directives(Variables::Allowed)?),
            ("SelectionSet", self.enclosed(BRACES, Self::selection)?.0),
        ]))
    }

    fn arguments(&mut self, variables: Variables) -> Outcome {
        Ok(self
            .enclosed(PARENTHESES, |it| it.named_value(variables))?
            .0)
    }

    fn named_value(&mut self, variables: Variables) -> Outcome {
        let comments = self.comments();
        let name = self.name()?;
        self.expect(":")?;
        Ok(node([
            ("Comment", comments),
            ("Name", name),
            ("Value", self.value(variables)?),
        ]))
    }

    pub(super) fn directives(&mut self, variables: Variables) -> Outcome {
        let mut directives = Vec::new();
        while self.eat("@") {
            directives.push(node([
                ("Name", self.name()?),
                ("Arguments", self.arguments(variables)?),
                ("Location", "".into()),
            ]));
        }
        Ok(directives.into())
    }

    pub(super) fn default_value(&mut self) -> Outcome {
        match self.eat("=") {
            true => self.value(Variables::Forbidden),
            false => Ok(Value::Null),
        }
    }

    fn value(&mut self, variables: Variables) -> Outcome {
        let is_composite = self.is_at("[") || self.is_at("{");
        let comments = if is_composite {
            self.comments()
        } else {
            Value::Null
        };
        let token = self.advance();
        let kind = match (token.kind, token.text.as_str()) {
            (Kind::Sign, "$") if variables == Variables::Allowed => ValueKind::Variable,
            (Kind::Sign, "[") => ValueKind::List,
            (Kind::Sign, "{") => ValueKind::Object,
            (Kind::Sign | Kind::End, _) => return Err(Stop::Undefined),
            (Kind::Integer, _) => ValueKind::Integer,
            (Kind::Float, _) => ValueKind::Float,
            (Kind::Text, _) => ValueKind::Text,
            (Kind::Block, _) => ValueKind::Block,
            (Kind::Name, "true" | "false") => ValueKind::Boolean,
            (Kind::Name, "null") => ValueKind::Null,
            (Kind::Name, _) => ValueKind::Enum,
        };
        let mut raw = "".into();
        let mut children = Vec::new();
        match kind {
            ValueKind::Variable => raw = self.name()?,
            ValueKind::List => {
                let item = |it: &mut Self| {
                    Ok(node([("Name", "".into()), ("Value", it.value(variables)?)]))
                };
                children = self.items_until("]", item)?;
                self.advance();
            }
            ValueKind::Object => {
                children = self.items_until("}", |it| it.named_value(variables))?;
                self.advance();
            }
            _ => raw = token.text.into(),
        }
        Ok(node([
            ("Comment", comments),
            ("Kind", (kind as i64).into()),
            ("Raw", raw),
            ("Children", children.into()),
            ("ExpectedTypeHasDefault", false.into()),
        ]))
    }

    /// Reads `:` and a type.
    pub(super) fn declared_type(&mut self) -> Outcome {
        self.expect(":")?;
        self.type_reference()
    }

    fn type_reference(&mut self) -> Outcome {
        let mut name = "".into();
        let mut element = Value::Null;
        if self.eat("[") {
            let elements = self.items_until("]", Self::type_reference)?;
            [element] = elements.try_into().map_err(|_| Stop::Undefined)?;
            self.advance();
        } else {
            name = self.name()?;
        }
        Ok(node([
            ("NamedType", name),
            ("Elem", element),
            ("NonNull", self.eat("!").into()),
        ]))
    }
}
