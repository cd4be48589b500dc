//! Has the compiler check only once that a large struct is `Send` and `Sync`.
//!
//! The compiler proves these traits by visiting every type that a struct contains, and it repeats
//! that for each `#[async_trait]` method that can reach the struct. The state of a node contains
//! thousands of types. An explicit implementation ends the visit.

use proc_macro2::TokenStream;
use quote::quote;
use syn::{Data, DeriveInput, Error, parse_macro_input};

/// Implements `Send` and `Sync`. It fails to compile unless every field has both traits, so it
/// allows nothing that the compiler would not allow without it.
///
/// ```
/// #[derive(ikada_send_sync::SendSync)]
/// struct State(u8, std::sync::Weak<State>);
/// ```
///
/// A field that is not `Sync`:
///
/// ```compile_fail
/// #[derive(ikada_send_sync::SendSync)]
/// struct State(u8, std::cell::Cell<u8>);
/// ```
///
/// A field that is not `Send`:
///
/// ```compile_fail
/// #[derive(ikada_send_sync::SendSync)]
/// struct State(u8, std::sync::MutexGuard<'static, u8>);
/// ```
#[proc_macro_derive(SendSync)]
pub fn send_sync(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    derive(&parse_macro_input!(input as DeriveInput))
        .unwrap_or_else(Error::into_compile_error)
        .into()
}

fn derive(input: &DeriveInput) -> syn::Result<TokenStream> {
    let name = &input.ident;
    let Data::Struct(data) = &input.data else {
        return Err(Error::new(name.span(), "SendSync needs a struct"));
    };
    if !input.generics.params.is_empty() {
        return Err(Error::new(name.span(), "SendSync takes no generic struct"));
    }

    let fields: Vec<_> = data.fields.members().collect();
    Ok(quote! {
        const _: fn(&#name) = |value| {
            fn check<T: ::core::marker::Send + ::core::marker::Sync>(_: &T) {}
            // This fails if a later macro has added a field.
            let #name { #(#fields: _),* } = value;
            #(check(&value.#fields);)*
        };

        // SAFETY: the constant above compiles only if every field is `Send` and `Sync`.
        unsafe impl ::core::marker::Send for #name {}
        unsafe impl ::core::marker::Sync for #name {}
    })
}
