//! Reads doc comments and `serde` attributes.

use proc_macro2::{TokenStream, TokenTree};
use syn::{
    Attribute, Error, Expr, ExprLit, Field, Ident, Lit, LitStr, Meta, Result, Variant,
    ext::IdentExt,
};

/// The comma-separated items of all attributes called `name`.
pub fn items(attributes: &[Attribute], name: &str) -> Vec<Vec<TokenTree>> {
    let lists = attributes
        .iter()
        .filter(|a| a.path().is_ident(name))
        .filter_map(|a| a.meta.require_list().ok());
    let split = |tokens: Vec<TokenTree>| -> Vec<Vec<TokenTree>> {
        let is_comma = |t: &TokenTree| matches!(t, TokenTree::Punct(p) if p.as_char() == ',');
        tokens
            .split(is_comma)
            .filter(|item| !item.is_empty())
            .map(<[_]>::to_vec)
            .collect()
    };
    lists
        .flat_map(|list| split(list.tokens.clone().into_iter().collect()))
        .collect()
}

/// The tokens after `key =` in an attribute called `name`. They are empty if the key stands alone.
pub fn value(attributes: &[Attribute], name: &str, key: &str) -> Option<TokenStream> {
    let item = items(attributes, name)
        .into_iter()
        .find(|item| matches!(&item[0], TokenTree::Ident(first) if first == key))?;
    Some(item.into_iter().skip(2).collect())
}

/// Whether `#[serde(key)]` is present.
pub fn serde_has(attributes: &[Attribute], key: &str) -> bool {
    value(attributes, "serde", key).is_some()
}

fn serde_text(attributes: &[Attribute], key: &str) -> Result<Option<String>> {
    value(attributes, "serde", key)
        .map(|tokens| Ok(syn::parse2::<LitStr>(tokens)?.value()))
        .transpose()
}

/// The first paragraph of the doc comment, on one line. Later paragraphs are for programmers.
pub fn description(attributes: &[Attribute]) -> String {
    let lines = attributes.iter().filter_map(|a| match &a.meta {
        Meta::NameValue(doc) if doc.path.is_ident("doc") => match &doc.value {
            Expr::Lit(ExprLit {
                lit: Lit::Str(line),
                ..
            }) => Some(line.value().trim().to_owned()),
            _ => None,
        },
        _ => None,
    });
    lines
        .take_while(|line| !line.is_empty())
        .collect::<Vec<_>>()
        .join(" ")
}

/// The JSON name of a field of a struct with the attributes `container`.
pub fn field_name(container: &[Attribute], field: &Field) -> Result<String> {
    let ident = field
        .ident
        .as_ref()
        .ok_or_else(|| Error::new_spanned(field, "the field needs a name"))?;
    let name = ident.unraw().to_string();
    match (
        serde_text(&field.attrs, "rename")?,
        serde_text(container, "rename_all")?.as_deref(),
    ) {
        (Some(name), _) => Ok(name),
        (None, None | Some("snake_case")) => Ok(name),
        (None, Some("camelCase")) => Ok(name
            .split('_')
            .enumerate()
            .map(|(i, word)| with_first(word, i > 0))
            .collect()),
        (None, Some(other)) => Err(unsupported(ident, other)),
    }
}

/// The JSON name of a variant of an enum with the attributes `container`.
pub fn variant_name(container: &[Attribute], variant: &Variant) -> Result<String> {
    let name = variant.ident.unraw().to_string();
    let snake = || {
        name.char_indices()
            .flat_map(|(i, c)| {
                (i > 0 && c.is_uppercase())
                    .then_some('_')
                    .into_iter()
                    .chain([c])
            })
            .collect::<String>()
    };
    match (
        serde_text(&variant.attrs, "rename")?,
        serde_text(container, "rename_all")?.as_deref(),
    ) {
        (Some(name), _) => Ok(name),
        (None, None) => Ok(name),
        (None, Some("lowercase")) => Ok(name.to_lowercase()),
        (None, Some("UPPERCASE")) => Ok(name.to_uppercase()),
        (None, Some("camelCase")) => Ok(with_first(&name, false)),
        (None, Some("snake_case")) => Ok(snake().to_lowercase()),
        (None, Some("SCREAMING_SNAKE_CASE")) => Ok(snake().to_uppercase()),
        (None, Some(other)) => Err(unsupported(&variant.ident, other)),
    }
}

fn with_first(word: &str, upper: bool) -> String {
    let mut letters = word.chars();
    letters
        .next()
        .map(|c| {
            if upper {
                c.to_ascii_uppercase()
            } else {
                c.to_ascii_lowercase()
            }
        })
        .into_iter()
        .chain(letters)
        .collect()
}

fn unsupported(at: &Ident, rule: &str) -> Error {
    Error::new_spanned(
        at,
        format!("rename_all = {rule:?} is not supported here; use rename"),
    )
}
