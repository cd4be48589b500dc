//! `#[derive(Describe)]`.

use crate::attributes::{description, field_name, items, serde_has, variant_name};
use proc_macro2::TokenStream;
use quote::quote;
use syn::{Data, DeriveInput, Error, Field, Result, Type, parse_quote};

pub fn derive(input: &DeriveInput) -> Result<TokenStream> {
    let schema = match &input.data {
        Data::Struct(data) => {
            let fields = data.fields.iter().filter(|f| !serde_has(&f.attrs, "skip"));
            let properties = fields
                .map(|f| property(input, f))
                .collect::<Result<Vec<_>>>()?;
            quote!(crate::schema::object(Vec::new()) #(#properties)*)
        }
        Data::Enum(data) => {
            let variants = data
                .variants
                .iter()
                .filter(|v| !serde_has(&v.attrs, "other"));
            let names = variants
                .map(|v| variant_name(&input.attrs, v))
                .collect::<Result<Vec<_>>>()?;
            quote!(crate::schema::text().one_of(&[#(#names),*]))
        }
        Data::Union(_) => return Err(Error::new_spanned(input, "a union has no schema")),
    };
    let mut generics = input.generics.clone();
    generics
        .type_params_mut()
        .for_each(|p| p.bounds.push(parse_quote!(crate::schema::Describe)));
    let (parameters, arguments, bounds) = generics.split_for_impl();
    let name = &input.ident;
    let about = description(&input.attrs);
    Ok(quote! {
        impl #parameters crate::schema::Describe for #name #arguments #bounds {
            fn schema() -> crate::schema::Schema {
                #schema.about(#about)
            }
        }
    })
}

/// The method call that adds `field` to the schema of its struct.
fn property(input: &DeriveInput, field: &Field) -> Result<TokenStream> {
    let ty = &field.ty;
    let schema = quote!(<#ty as crate::schema::Describe>::schema());
    if serde_has(&field.attrs, "flatten") {
        return Ok(quote!(.with_fields_of(#schema)));
    }
    let name = field_name(&input.attrs, field)?;
    let about = description(&field.attrs);
    let is_option =
        matches!(ty, Type::Path(p) if p.path.segments.last().is_some_and(|s| s.ident == "Option"));
    let is_optional =
        is_option || serde_has(&input.attrs, "default") || serde_has(&field.attrs, "default");
    let required = (!is_optional).then(|| quote!(.required()));
    let calls = items(&field.attrs, "schema").into_iter().map(|call| {
        if call.len() == 1 {
            quote!(.#(#call)*())
        } else {
            quote!(.#(#call)*)
        }
    });
    Ok(quote!(.with(crate::schema::field(#name, #schema.about(#about)) #required #(#calls)*)))
}
