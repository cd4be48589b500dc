//! The schemas that Rust types stand for, and the adjustments that `#[schema(…)]` can make to them.

use super::{Int, Property, Schema, Type, anything, boolean, duration, int, list, map, text};
use crate::duration::GoDuration;
use serde_json::Value;
use std::collections::BTreeMap;

/// A type that is part of a `spec` or `status`. Derive it for structs and enums.
pub trait Describe {
    /// The rules for its JSON form.
    fn schema() -> Schema;
}

macro_rules! describe {
    ($($rust:ty: $schema:expr,)*) => {$(
        impl Describe for $rust {
            fn schema() -> Schema {
                $schema
            }
        }
    )*};
}

describe! {
    String: text(),
    bool: boolean(),
    i32: int(Int::I32),
    i64: int(Int::I64),
    u32: int(Int::U32),
    GoDuration: duration(),
    Value: anything(),
}

impl<T: Describe> Describe for Option<T> {
    fn schema() -> Schema {
        T::schema()
    }
}

impl<T: Describe> Describe for Vec<T> {
    fn schema() -> Schema {
        list(T::schema())
    }
}

impl<T: Describe> Describe for BTreeMap<String, T> {
    fn schema() -> Schema {
        map(T::schema())
    }
}

impl Schema {
    /// Sets the description that users read.
    pub fn about(self, about: &'static str) -> Self {
        Schema { about, ..self }
    }

    /// Adds a field to an object.
    pub fn with(self, field: Property) -> Self {
        self.change_fields(|fields| fields.push(field))
    }

    /// Adds the fields of another object.
    pub fn with_fields_of(self, other: Schema) -> Self {
        let Type::Object(more) = other.ty else {
            panic!("only an object can be flattened")
        };
        self.change_fields(|fields| fields.extend(more))
    }

    /// Removes the field at a path such as `rules.matches`, where a kind lacks a field of a shared
    /// type.
    pub fn without(self, path: &str) -> Self {
        match path.rsplit_once('.') {
            Some((parent, name)) => self.at(parent, |p| p.without(name)),
            None => self.change_fields(|fields| drop(fields.remove(position(fields, path)))),
        }
    }

    /// Changes the field at a path such as `to.default`. The path passes through lists.
    pub fn at(self, path: &str, change: impl FnOnce(Property) -> Property) -> Self {
        if let Some((first, rest)) = path.split_once('.') {
            let below: Box<dyn FnOnce(Property) -> Property + '_> = Box::new(change);
            return self.at_field(first, |p| p.at(rest, below));
        }
        self.at_field(path, change)
    }

    fn at_field(self, name: &str, change: impl FnOnce(Property) -> Property) -> Self {
        self.change_fields(|fields| {
            let at = position(fields, name);
            let changed = change(fields.remove(at));
            fields.insert(at, changed);
        })
    }

    /// Changes the fields of this object, or of the objects in this list.
    fn change_fields(mut self, change: impl FnOnce(&mut Vec<Property>)) -> Self {
        match &mut self.ty {
            Type::Object(fields) => change(fields),
            Type::List { items, .. } => {
                **items = std::mem::replace(&mut **items, anything()).change_fields(change)
            }
            _ => panic!("the schema has no fields"),
        }
        Schema {
            has_defaults: self.ty.has_defaults(),
            ..self
        }
    }
}

/// Paths are constants, and a test builds every schema, so no input can cause this panic.
fn position(fields: &[Property], name: &str) -> usize {
    fields
        .iter()
        .position(|p| p.name == name)
        .unwrap_or_else(|| panic!("the schema has no field {name}"))
}

impl Property {
    fn change(self, change: impl FnOnce(Schema) -> Schema) -> Self {
        let about = self.schema.about;
        Property {
            schema: change(self.schema).about(about),
            ..self
        }
    }
    /// The field must be present.
    pub fn required(self) -> Self {
        Property {
            required: true,
            always: false,
            ..self
        }
    }
    /// Undoes [`Property::omit_empty`].
    pub fn keep_empty(self) -> Self {
        Property {
            omit_empty: false,
            ..self
        }
    }
    /// The field has this schema in place of that of its Rust type.
    pub fn is(self, schema: Schema) -> Self {
        self.change(|_| schema)
    }
    /// Kuma declares this number as signed, which shows in its error messages.
    pub fn signed(self) -> Self {
        self.is(int(Int::I32))
    }
    /// See [`Schema::or`].
    pub fn or(self, default: impl Into<Value>) -> Self {
        self.change(|s| s.or(default))
    }
    /// See [`Schema::one_of`].
    pub fn one_of<V: Into<Value> + Clone>(self, values: &[V]) -> Self {
        self.change(|s| s.one_of(values))
    }
    /// See [`Schema::at_least`].
    pub fn at_least(self, limit: u32) -> Self {
        self.change(|s| s.at_least(limit))
    }
    /// See [`Schema::at_most`].
    pub fn at_most(self, limit: u32) -> Self {
        self.change(|s| s.at_most(limit))
    }
    /// See [`Schema::without`].
    pub fn without(self, path: &str) -> Self {
        self.change(|s| s.without(path))
    }
    /// See [`Schema::at`].
    pub fn at(self, path: &str, change: impl FnOnce(Property) -> Property) -> Self {
        self.change(|s| s.at(path, change))
    }
}
