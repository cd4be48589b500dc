//! The rules of GraphQL's type system, as far as OPA applies them to a schema.

use super::{
    super::args::{Defined, Outcome, Stop, require, text},
    query::{OPERATIONS, ValueKind},
    schema::KINDS,
    tokens::Parser,
};
use crate::evaluator::value::Value;
use std::collections::{BTreeMap, BTreeSet};

/// What each schema has. Of the types of introspection, only the names and kinds matter here.
const PREDEFINED: &str = "
    scalar Int scalar Float scalar String scalar Boolean scalar ID
    type __Schema type __Type type __Field type __InputValue type __EnumValue type __Directive
    enum __TypeKind enum __DirectiveLocation
    directive @defer(if: Boolean, label: String) on FRAGMENT_SPREAD | INLINE_FRAGMENT
    directive @include(if: Boolean!) on FIELD | FRAGMENT_SPREAD | INLINE_FRAGMENT
    directive @skip(if: Boolean!) on FIELD | FRAGMENT_SPREAD | INLINE_FRAGMENT
    directive @deprecated(reason: String) on FIELD_DEFINITION | ARGUMENT_DEFINITION
        | INPUT_FIELD_DEFINITION | ENUM_VALUE | DIRECTIVE_DEFINITION
    directive @specifiedBy(url: String!) on SCALAR
    directive @oneOf on INPUT_OBJECT";

/// A node of the tree of a schema.
#[derive(Clone, Copy)]
struct Node<'a>(&'a Value);

impl<'a> Node<'a> {
    fn get(self, field: &str) -> Option<Node<'a>> {
        self.0.get(&field.into()).map(Node)
    }

    fn text(self, field: &str) -> &'a str {
        self.get(field).map_or("", Node::as_text)
    }

    fn as_text(self) -> &'a str {
        text(self.0).unwrap_or_default()
    }

    fn name(self) -> &'a str {
        self.text("Name")
    }

    fn is(self, field: &str) -> bool {
        matches!(self.get(field), Some(Node(Value::Bool(true))))
    }

    fn list(self, field: &str) -> Vec<Node<'a>> {
        let items = self.get(field).and_then(|it| it.0.as_array());
        items
            .into_iter()
            .flat_map(|it| it.iter())
            .map(Node)
            .collect()
    }

    /// The type of a field or an argument.
    fn declared(self) -> Node<'a> {
        self.get("Type").unwrap_or(self)
    }

    /// The name within all lists of a type.
    fn innermost(self) -> &'a str {
        self.get("Elem")
            .map_or(self.text("NamedType"), Node::innermost)
    }

    fn is_required(self) -> bool {
        self.declared().is("NonNull") && self.get("DefaultValue").is_none()
    }

    fn has_kind(self, kind: ValueKind) -> bool {
        self.get("Kind")
            .is_some_and(|it| *it.0 == (kind as i64).into())
    }
}

/// A type or a directive: its definition, and then its extensions.
struct Definition<'a>(Vec<Node<'a>>);

impl<'a> Definition<'a> {
    fn kind(&self) -> &'a str {
        self.0[0].text("Kind")
    }

    fn list(&self, field: &str) -> Vec<Node<'a>> {
        self.0.iter().flat_map(|part| part.list(field)).collect()
    }

    fn names(&self, field: &str) -> Vec<&'a str> {
        self.list(field).into_iter().map(Node::as_text).collect()
    }
}

fn are_unique<'a>(names: impl IntoIterator<Item = &'a str>) -> bool {
    let mut seen = BTreeSet::new();
    names.into_iter().all(|name| seen.insert(name))
}

/// Whether the names of nodes differ, and none is reserved.
fn are_well_named(nodes: &[Node<'_>]) -> bool {
    let names = || nodes.iter().map(|node| node.name());
    are_unique(names()) && !names().any(|name| name.starts_with("__"))
}

fn named<'a>(nodes: &[Node<'a>], name: &str) -> Option<Node<'a>> {
    nodes.iter().copied().find(|node| node.name() == name)
}

fn has_unique_keys(value: Node<'_>) -> bool {
    let children = value.list("Children");
    let mut inner = children.iter().filter_map(|child| child.get("Value"));
    let is_list = value.has_kind(ValueKind::List);
    (is_list || are_unique(children.iter().map(|it| it.name()))) && inner.all(has_unique_keys)
}

/// Whether a type can stand for another. `fits` compares their names.
fn is_narrower(narrow: Node<'_>, wide: Node<'_>, fits: &dyn Fn(&str, &str) -> bool) -> bool {
    let is_strict_enough = narrow.is("NonNull") || !wide.is("NonNull");
    is_strict_enough
        && match (narrow.get("Elem"), wide.get("Elem")) {
            (Some(narrow), Some(wide)) => is_narrower(narrow, wide, fits),
            (None, None) => fits(narrow.text("NamedType"), wide.text("NamedType")),
            _ => false,
        }
}

#[derive(Default)]
struct Schema<'a> {
    types: BTreeMap<&'a str, Definition<'a>>,
    directives: BTreeMap<&'a str, Definition<'a>>,
}

impl<'a> Schema<'a> {
    /// A predefined directive may be declared again, and a missing type may be extended.
    fn of(predefined: Node<'a>, document: Node<'a>) -> Outcome<Self> {
        let both = |field| [predefined.list(field), document.list(field)].concat();
        let mut schema = Schema::default();
        require(are_unique(both("Definitions").iter().map(|it| it.name())))?;
        for part in [both("Definitions"), document.list("Extensions")].concat() {
            let whole = schema
                .types
                .entry(part.name())
                .or_insert(Definition(Vec::new()));
            whole.0.push(part);
            require(whole.kind() == part.text("Kind"))?;
        }
        let is_predefined = |name| named(&predefined.list("Directives"), name).is_some();
        for directive in both("Directives") {
            let earlier = schema
                .directives
                .insert(directive.name(), Definition(vec![directive]));
            require(earlier.is_none() || is_predefined(directive.name()))?;
        }
        for extension in document.list("DirectiveExtensions") {
            schema
                .directives
                .get_mut(extension.name())
                .defined()?
                .0
                .push(extension);
        }
        Ok(schema)
    }

    fn kind(&self, name: &str) -> Outcome<&'a str> {
        self.types.get(name).map(Definition::kind).defined()
    }

    /// Checks the directives that are applied to a node. `within` is the one being defined.
    fn applied(&self, directives: &[Node<'_>], location: &str, within: &str) -> Outcome<()> {
        // A type and its extensions may each have the same directive.
        let is_type = KINDS.iter().any(|(_, kind)| *kind == location);
        let mut seen = BTreeSet::new();
        for directive in directives {
            let definition = self.directives.get(directive.name()).defined()?;
            let may_repeat = is_type || definition.0[0].is("IsRepeatable");
            require(directive.name() != within && (seen.insert(directive.name()) || may_repeat))?;
            require(definition.names("Locations").contains(&location))?;
            let declared = definition.list("Arguments");
            let given = directive.list("Arguments");
            require(are_unique(given.iter().map(|it| it.name())))?;
            for argument in &given {
                named(&declared, argument.name()).defined()?;
                require(argument.get("Value").is_none_or(has_unique_keys))?;
            }
            for required in declared.iter().filter(|it| it.is_required()) {
                let value = named(&given, required.name()).and_then(|it| it.get("Value"));
                require(!value.defined()?.has_kind(ValueKind::Null))?;
            }
        }
        Ok(())
    }

    /// Checks arguments, or the fields of an input type.
    fn inputs(&self, inputs: &[Node<'_>], location: &str, within: &str) -> Outcome<()> {
        require(are_well_named(inputs))?;
        for input in inputs {
            let kind = self.kind(input.declared().innermost())?;
            require(["SCALAR", "ENUM", "INPUT_OBJECT"].contains(&kind))?;
            require(input.get("DefaultValue").is_none_or(has_unique_keys))?;
            self.applied(&input.list("Directives"), location, within)?;
        }
        Ok(())
    }

    fn is_subtype(&self, narrow: &str, wide: &str) -> bool {
        let lists = |owner, field, name| {
            let owner = self.types.get(owner);
            owner.is_some_and(|it: &Definition<'_>| it.names(field).contains(&name))
        };
        narrow == wide || lists(narrow, "Interfaces", wide) || lists(wide, "Types", narrow)
    }

    fn implements(&self, definition: &Definition<'_>, interface: &Definition<'_>) -> Outcome<()> {
        require(interface.kind() == "INTERFACE")?;
        let own = definition.names("Interfaces");
        require(
            interface
                .names("Interfaces")
                .iter()
                .all(|it| own.contains(it)),
        )?;
        let fields = definition.list("Fields");
        for wanted in interface.list("Fields") {
            let field = named(&fields, wanted.name()).defined()?;
            let is_subtype = |narrow: &str, wide: &str| self.is_subtype(narrow, wide);
            require(is_narrower(
                field.declared(),
                wanted.declared(),
                &is_subtype,
            ))?;
            let arguments = field.list("Arguments");
            let passed = wanted.list("Arguments");
            for passed in &passed {
                let taken = named(&arguments, passed.name()).defined()?;
                require(is_narrower(passed.declared(), taken.declared(), &|a, b| {
                    a == b
                }))?;
            }
            let mut required = arguments.iter().filter(|it| it.is_required());
            require(required.all(|it| named(&passed, it.name()).is_some()))?;
        }
        Ok(())
    }

    /// Whether an input type needs a value of itself.
    fn contains_itself(&self, name: &str) -> bool {
        let mut seen = BTreeSet::new();
        let mut pending = vec![name];
        while let Some(next) = pending.pop() {
            let fields = self.types.get(next).map(|it| it.list("Fields"));
            let needed = fields.into_iter().flatten().map(Node::declared);
            let needed = needed
                .filter(|it| it.is("NonNull"))
                .map(|it| it.text("NamedType"));
            pending.extend(needed.filter(|name| seen.insert(*name)));
        }
        seen.contains(name)
    }

    fn check_type(&self, name: &str, definition: &Definition<'_>) -> Outcome<()> {
        let fields = definition.list("Fields");
        match definition.kind() {
            "OBJECT" | "INTERFACE" => {
                require(!fields.is_empty() && are_well_named(&fields))?;
                for field in &fields {
                    require(self.kind(field.declared().innermost())? != "INPUT_OBJECT")?;
                    self.inputs(&field.list("Arguments"), "ARGUMENT_DEFINITION", "")?;
                    self.applied(&field.list("Directives"), "FIELD_DEFINITION", "")?;
                }
                let interfaces = definition.names("Interfaces");
                require(!interfaces.contains(&name) && are_unique(interfaces.clone()))?;
                for interface in interfaces {
                    self.implements(definition, self.types.get(interface).defined()?)?;
                }
            }
            "INPUT_OBJECT" => {
                require(!fields.is_empty() && !self.contains_itself(name))?;
                self.inputs(&fields, "INPUT_FIELD_DEFINITION", "")?;
            }
            "ENUM" => {
                let values = definition.list("EnumValues");
                require(!values.is_empty() && are_well_named(&values))?;
                for value in values {
                    require(!["true", "false", "null"].contains(&value.name()))?;
                    self.applied(&value.list("Directives"), "ENUM_VALUE", "")?;
                }
            }
            "UNION" => {
                let members = definition.names("Types");
                require(!members.is_empty() && are_unique(members.clone()))?;
                require(
                    members
                        .iter()
                        .all(|it| matches!(self.kind(it), Ok("OBJECT"))),
                )?;
            }
            _ => {}
        }
        self.applied(&definition.list("Directives"), definition.kind(), "")
    }

    fn check_roots(&self, document: Node<'_>) -> Outcome<()> {
        let definitions = document.list("Schema");
        require(definitions.len() <= 1)?;
        let mut roots = BTreeMap::new();
        for part in [&definitions[..], &document.list("SchemaExtension")].concat() {
            self.applied(&part.list("Directives"), "SCHEMA", "")?;
            for root in part.list("OperationTypes") {
                require(
                    roots
                        .insert(root.text("Operation"), root.text("Type"))
                        .is_none(),
                )?;
            }
        }
        for (operation, usual) in OPERATIONS
            .into_iter()
            .zip(["Query", "Mutation", "Subscription"])
        {
            if definitions.is_empty() && self.types.contains_key(usual) {
                roots.entry(operation).or_insert(usual);
            }
        }
        require(
            roots
                .values()
                .all(|it| matches!(self.kind(it), Ok("OBJECT"))),
        )
    }
}

/// The result is undefined for a schema that is not valid.
pub(super) fn validate(document: &Value) -> Outcome<()> {
    let predefined = Parser::new(PREDEFINED)?.schema_document()?;
    let document = Node(document);
    let schema = Schema::of(Node(&predefined), document)?;
    let is_reserved = |node: &Node<'_>| node.name().starts_with("__");
    require(!document.list("Definitions").iter().any(is_reserved))?;
    require(!document.list("Directives").iter().any(is_reserved))?;
    if document.list("Extensions").iter().any(is_reserved) {
        return Err(Stop::Unsupported(
            "cannot extend the types of introspection",
        ));
    }
    schema.check_roots(document)?;
    for (name, definition) in schema.types.iter().filter(|it| !it.0.starts_with("__")) {
        schema.check_type(name, definition)?;
    }
    for (name, definition) in &schema.directives {
        schema.applied(&definition.list("Directives"), "DIRECTIVE_DEFINITION", name)?;
        schema.inputs(&definition.list("Arguments"), "ARGUMENT_DEFINITION", name)?;
    }
    Ok(())
}
