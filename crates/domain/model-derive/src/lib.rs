//! Derives the description of a resource kind from its Rust type, so that fields, validation and
//! documentation are written once.
//!
//! Names follow the type's `serde` attributes, and a field's doc comment is the description that
//! users read. The generated code refers to `crate::schema` and `crate::protobuf`, so only
//! `ikada-model` can use these macros, and its tests cover them.

mod attributes;
mod proto;
mod schema;

use proc_macro::TokenStream;
use syn::{DeriveInput, parse_macro_input};

/// Describes a part of a kind that has a `spec`.
///
/// A field is required if serde has no default for it. Each item of `#[schema(…)]` calls the method
/// of that name on the field's `Property`, as in `#[schema(required, at_least(1), or("tcp"))]`.
#[proc_macro_derive(Describe, attributes(schema))]
pub fn describe(input: TokenStream) -> TokenStream {
    schema::derive(&parse_macro_input!(input as DeriveInput))
        .unwrap_or_else(syn::Error::into_compile_error)
        .into()
}

/// Describes a protobuf message or enum of a flat kind.
///
/// The type has `#[proto("full.Name")]`. A field has `#[proto(NUMBER)]`, optionally with
/// `oneof = "name"`, and with `wire = Type::…` if its Rust type does not determine its protobuf
/// type. `#[proto(json_only)]` marks a field that only Ikada stores, outside the message. Variants
/// count from zero, or from the last one that has `#[proto(NUMBER)]`.
#[proc_macro_derive(Proto, attributes(proto))]
pub fn proto(input: TokenStream) -> TokenStream {
    proto::derive(&parse_macro_input!(input as DeriveInput))
        .unwrap_or_else(syn::Error::into_compile_error)
        .into()
}
