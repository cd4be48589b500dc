//! `#[derive(Proto)]`.

use crate::attributes::{description, field_name, items, serde_has, value, variant_name};
use proc_macro2::{TokenStream, TokenTree};
use quote::quote;
use syn::{Attribute, Data, DataEnum, DeriveInput, Error, Field, LitInt, Result, parse_quote};

pub fn derive(input: &DeriveInput) -> Result<TokenStream> {
    let full_name = literal(&input.attrs).ok_or_else(|| {
        Error::new_spanned(&input.ident, "the type needs #[proto(\"full.Name\")]")
    })?;
    let ty = match &input.data {
        Data::Struct(data) => {
            let fields = data.fields.iter().filter(|f| {
                !serde_has(&f.attrs, "skip") && value(&f.attrs, "proto", "json_only").is_none()
            });
            let fields = fields
                .map(|f| field(input, f))
                .collect::<Result<Vec<_>>>()?;
            quote!(crate::protobuf::Type::Message(&crate::protobuf::Message { name: #full_name, fields: &[#(#fields),*] }))
        }
        Data::Enum(data) => {
            let values = values(input, data)?;
            quote!(crate::protobuf::Type::Enum(&crate::protobuf::Enum { name: #full_name, values: &[#(#values),*] }))
        }
        Data::Union(_) => return Err(Error::new_spanned(input, "a union is not a message")),
    };
    let mut generics = input.generics.clone();
    generics
        .type_params_mut()
        .for_each(|p| p.bounds.push(parse_quote!(crate::protobuf::Proto)));
    let (parameters, arguments, bounds) = generics.split_for_impl();
    let name = &input.ident;
    let about = description(&input.attrs);
    Ok(quote! {
        impl #parameters crate::protobuf::Proto for #name #arguments #bounds {
            const TYPE: crate::protobuf::Type = #ty;
            const ABOUT: &'static str = #about;
        }
    })
}

/// The name or number that `#[proto(…)]` begins with.
fn literal(attributes: &[Attribute]) -> Option<TokenTree> {
    items(attributes, "proto")
        .into_iter()
        .flatten()
        .next()
        .filter(|first| matches!(first, TokenTree::Literal(_)))
}

fn field(input: &DeriveInput, field: &Field) -> Result<TokenStream> {
    let number = literal(&field.attrs)
        .ok_or_else(|| Error::new_spanned(field, "the field needs #[proto(NUMBER)]"))?;
    let json = field_name(&input.attrs, field)?;
    let about = description(&field.attrs);
    let rust = &field.ty;
    let oneof = value(&field.attrs, "proto", "oneof");
    let inferred = if oneof.is_some() {
        quote!(IN_ONEOF)
    } else {
        quote!(TYPE)
    };
    let ty = value(&field.attrs, "proto", "wire")
        .unwrap_or_else(|| quote!(<#rust as crate::protobuf::Proto>::#inferred));
    let oneof = oneof.unwrap_or_else(|| quote!(""));
    Ok(
        quote!(crate::protobuf::Field { number: #number, json: #json, ty: #ty, oneof: #oneof, about: #about }),
    )
}

fn values(input: &DeriveInput, data: &DataEnum) -> Result<Vec<TokenStream>> {
    let mut values = Vec::new();
    let mut number = 0_i32;
    for variant in data
        .variants
        .iter()
        .filter(|v| !serde_has(&v.attrs, "other"))
    {
        if let Some(given) = literal(&variant.attrs) {
            number = syn::parse2::<LitInt>(given.into())?.base10_parse()?;
        }
        let name = variant_name(&input.attrs, variant)?;
        values.push(quote!((#name, #number)));
        number += 1;
    }
    Ok(values)
}
