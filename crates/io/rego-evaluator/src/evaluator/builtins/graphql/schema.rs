//! The grammar of schemas.

use super::{
    super::args::{Defined, Outcome, require},
    node,
    query::{BRACES, OPERATIONS, PARENTHESES, Variables},
    tokens::{Kind, Parser},
};
use crate::evaluator::value::Value;
use std::collections::BTreeMap;

/// The keyword of each kind of type.
pub(super) const KINDS: [(&str, &str); 6] = [
    ("scalar", "SCALAR"),
    ("type", "OBJECT"),
    ("interface", "INTERFACE"),
    ("union", "UNION"),
    ("enum", "ENUM"),
    ("input", "INPUT_OBJECT"),
];
const LOCATIONS: &str = "QUERY MUTATION SUBSCRIPTION FIELD FRAGMENT_DEFINITION FRAGMENT_SPREAD \
    INLINE_FRAGMENT VARIABLE_DEFINITION SCHEMA SCALAR OBJECT FIELD_DEFINITION ARGUMENT_DEFINITION \
    INTERFACE UNION ENUM ENUM_VALUE INPUT_OBJECT INPUT_FIELD_DEFINITION DIRECTIVE_DEFINITION";
/// An extension must have one of these.
const ADDITIONS: [&str; 6] = [
    "Directives",
    "Interfaces",
    "Fields",
    "Types",
    "EnumValues",
    "OperationTypes",
];

/// Adds the fields of one node to those of another.
fn joined(head: Value, body: Value) -> Outcome {
    let fields = head
        .as_object()
        .defined()?
        .iter()
        .chain(body.as_object().defined()?.iter());
    let fields = fields.map(|(key, value)| (key.clone(), value.clone()));
    Ok(BTreeMap::from_iter(fields).into())
}

impl Parser<'_> {
    pub(super) fn schema_document(&mut self) -> Outcome {
        let mut lists: BTreeMap<&str, Vec<Value>> = BTreeMap::new();
        while self.peek().kind != Kind::End {
            let head = self.head(true);
            let is_extension = self.eat("extend");
            require(!is_extension || head.get(&"Description".into()) == Some(&"".into()))?;
            let ([plain, extended], body) = if self.eat("schema") {
                (["Schema", "SchemaExtension"], self.roots()?)
            } else if self.eat("directive") {
                let directive = self.directive_definition(is_extension)?;
                (["Directives", "DirectiveExtensions"], directive)
            } else {
                (
                    ["Definitions", "Extensions"],
                    self.type_definition(is_extension)?,
                )
            };
            let adds = |name: &&str| body.get(&(*name).into()).is_some();
            require(!is_extension || ADDITIONS.iter().any(adds))?;
            let list = lists.entry(if is_extension { extended } else { plain });
            list.or_default().push(joined(head, body)?);
        }
        let lists = lists
            .into_iter()
            .map(|(name, list)| (name.into(), list.into()));
        joined(
            BTreeMap::from_iter(lists).into(),
            node([("Comment", self.comments())]),
        )
    }

    /// Reads a description and the comments around it. Only at the top level does an empty
    /// description keep the comments before it.
    fn head(&mut self, is_top_level: bool) -> Value {
        let before = self.comments();
        let description = self.description(false);
        let keeps_comments =
            |text: &String| !text.is_empty() || is_top_level && !self.is_at("extend");
        let before = description
            .as_ref()
            .is_some_and(keeps_comments)
            .then_some(before);
        node([
            ("BeforeDescriptionComment", before.unwrap_or(Value::Null)),
            ("Description", description.unwrap_or_default().into()),
            ("AfterDescriptionComment", self.comments()),
        ])
    }

    fn roots(&mut self) -> Outcome {
        let directives = self.directives(Variables::Forbidden)?;
        let root = |parser: &mut Self| {
            let comments = parser.comments();
            let operation = OPERATIONS.into_iter().find(|word| parser.eat_loosely(word));
            Ok(node([
                ("Comment", comments),
                ("Operation", operation.defined()?.into()),
                ("Type", parser.name_after(":")?),
            ]))
        };
        let (roots, comments) = self.enclosed(BRACES, root)?;
        Ok(node([
            ("Directives", directives),
            ("OperationTypes", roots),
            ("EndOfDefinitionComment", comments),
        ]))
    }

    /// Reads names with a sign between them, which may also precede the first.
    fn separated(&mut self, sign: &str) -> Outcome<Vec<Value>> {
        self.eat(sign);
        let mut names = vec![self.name()?];
        while self.eat(sign) {
            names.push(self.name()?);
        }
        Ok(names)
    }

    fn directive_definition(&mut self, is_extension: bool) -> Outcome {
        let name = self.name_after("@")?;
        let arguments = match is_extension {
            true => Value::Null,
            false => self.enclosed(PARENTHESES, Self::input_value)?.0,
        };
        let directives = self.directives(Variables::Forbidden)?;
        let is_repeatable = !is_extension && self.eat("repeatable");
        let mut locations = Vec::new();
        if !is_extension {
            self.expect("on")?;
            locations = self.separated("|")?;
        }
        let is_known = |location: &Value| LOCATIONS.split(' ').any(|it| *location == it.into());
        require(locations.iter().all(is_known))?;
        Ok(node([
            ("Name", name),
            ("Arguments", arguments),
            ("Directives", directives),
            ("IsRepeatable", is_repeatable.into()),
            ("Locations", locations.into()),
        ]))
    }

    fn type_definition(&mut self, is_extension: bool) -> Outcome {
        let (keyword, kind) = KINDS.into_iter().find(|(it, _)| self.eat(it)).defined()?;
        let name = self.name()?;
        let has_fields = matches!(keyword, "type" | "interface");
        let interfaces = match has_fields && self.eat_loosely("implements") {
            true => self.separated("&")?,
            false => Vec::new(),
        };
        let directives = self.directives(match is_extension && keyword == "input" {
            true => Variables::Allowed,
            false => Variables::Forbidden,
        })?;
        let (members, comments) = match keyword {
            "type" | "interface" => self.enclosed(BRACES, Self::field_definition)?,
            "input" => self.enclosed(BRACES, Self::input_value)?,
            "enum" => self.enclosed(BRACES, Self::enum_value)?,
            "union" if self.eat("=") => (self.separated("|")?.into(), Value::Null),
            _ => (Value::Null, Value::Null),
        };
        let members_name = match keyword {
            "enum" => "EnumValues",
            "union" => "Types",
            _ => "Fields",
        };
        Ok(node([
            ("Kind", kind.into()),
            ("Name", name),
            ("Interfaces", interfaces.into()),
            ("Directives", directives),
            (members_name, members),
            ("EndOfDefinitionComment", comments),
            ("BuiltIn", false.into()),
        ]))
    }

    fn field_definition(&mut self) -> Outcome {
        let head = self.head(false);
        let body = node([
            ("Name", self.name()?),
            (
                "Arguments",
                self.enclosed(PARENTHESES, Self::input_value)?.0,
            ),
            ("Type", self.declared_type()?),
            ("Directives", self.directives(Variables::Forbidden)?),
        ]);
        joined(head, body)
    }

    fn input_value(&mut self) -> Outcome {
        let head = self.head(false);
        let body = node([
            ("Name", self.name()?),
            ("Type", self.declared_type()?),
            ("DefaultValue", self.default_value()?),
            ("Directives", self.directives(Variables::Forbidden)?),
        ]);
        joined(head, body)
    }

    fn enum_value(&mut self) -> Outcome {
        let head = self.head(false);
        let name = self.name()?;
        let directives = self.directives(Variables::Forbidden)?;
        joined(head, node([("Name", name), ("Directives", directives)]))
    }
}
