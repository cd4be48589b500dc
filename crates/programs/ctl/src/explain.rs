//! `explain`: the description of a type or a field, from its JSON Schema. It needs no control
//! plane.

use crate::base::{
    client::kind,
    lenient, output,
    schema::{Schema, Subschema},
};
use anyhow::{Result, anyhow};
use clap::Args;
use serde_json::Value;
use std::fmt::Write;

/// The width of the text.
const WIDTH: usize = 100;

/// `explain`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ikadactl explain meshtimeout
  ikadactl explain meshtimeout.spec.to.default.http
  ikadactl explain dataplane.networking --recursive")]
pub struct Explain {
    /// Type, optionally followed by the path of a field
    #[arg(value_name = "TYPE[.FIELD...]")]
    path: String,
    /// Show the names and types of all fields below it, without descriptions
    #[arg(long)]
    recursive: bool,
}

/// The schema of a list's items or a map's values, at any depth.
fn element(schema: &Schema) -> &Schema {
    match (&schema.items, &schema.additional_properties) {
        (Subschema::Of(inner), _) | (_, Subschema::Of(inner)) => element(inner),
        _ => schema,
    }
}

fn fields(schema: &Schema) -> impl Iterator<Item = (&String, &Schema)> {
    element(schema).properties.iter()
}

fn type_name(schema: &Schema) -> String {
    if let Subschema::Of(items) = &schema.items {
        return format!("list of {}", type_name(items));
    }
    if let Subschema::Of(values) = &schema.additional_properties {
        return format!("map of {}", type_name(values));
    }
    match &schema.r#type {
        Value::String(name) => name.clone(),
        Value::Array(names) => names.iter().map(plain).collect::<Vec<_>>().join(" or "),
        _ => "any".to_owned(),
    }
}

fn plain(value: &Value) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned)
}

/// The description, followed by the values that the field takes.
fn description(schema: &Schema) -> String {
    let mut text = schema.description.clone();
    let inner = element(schema);
    for (title, value) in [
        ("Values", &inner.r#enum),
        ("Default", &schema.default),
        ("Minimum", &inner.minimum),
        ("Maximum", &inner.maximum),
        ("Example", &inner.examples),
    ] {
        // The limits of an unsigned 32-bit number say nothing about the field.
        let is_obvious =
            title == "Minimum" && *value == 0 || title == "Maximum" && *value == u32::MAX;
        if !value.is_null() && !is_obvious {
            let shown = value.as_array().map_or_else(
                || plain(value),
                |all| all.iter().map(plain).collect::<Vec<_>>().join(", "),
            );
            write!(text, " {title}: {shown}.").ok();
        }
    }
    text
}

fn wrap(text: &str, indent: usize, out: &mut String) {
    let mut line = String::new();
    for word in text.split_whitespace() {
        if !line.is_empty() && indent + line.len() + word.len() >= WIDTH {
            writeln!(
                out,
                "{:indent$}{}",
                "",
                std::mem::take(&mut line).trim_end()
            )
            .ok();
        }
        line.extend([word, " "]);
    }
    if !line.is_empty() {
        writeln!(out, "{:indent$}{}", "", line.trim_end()).ok();
    }
}

fn list_fields(schema: &Schema, indent: usize, recursive: bool, out: &mut String) {
    for (name, field) in fields(schema) {
        let is_required = element(schema).required.contains(name);
        let note = if is_required {
            ", required"
        } else if field.read_only {
            ", read-only"
        } else {
            ""
        };
        writeln!(out, "{:indent$}{name} ({}{note})", "", type_name(field)).ok();
        if recursive {
            list_fields(field, indent + 2, true, out);
        } else {
            wrap(&description(field), indent + 4, out);
        }
    }
}

fn explain(path: &str, recursive: bool) -> Result<String> {
    let mut names = path
        .split('.')
        .map(|name| name.split('[').next().unwrap_or(name));
    let kind = kind(names.next().unwrap_or_default())?;
    let root: Schema = lenient::read(&kind.json_schema());
    let mut schema = &root;
    let mut at = kind.name().to_owned();
    for name in names {
        let (found, field) = fields(schema)
            .find(|(field, _)| field.eq_ignore_ascii_case(name))
            .ok_or_else(|| {
                let known: Vec<&str> = fields(schema).map(|(field, _)| field.as_str()).collect();
                anyhow!(
                    "{at} has no field {name:?}; it has {}",
                    if known.is_empty() {
                        "no fields".to_owned()
                    } else {
                        known.join(", ")
                    }
                )
            })?;
        schema = field;
        at = format!("{at}.{found}");
    }
    let mut out = format!("{at} ({})\n", type_name(schema));
    wrap(&description(schema), 4, &mut out);
    if fields(schema).next().is_some() {
        out.push_str("\nFields:\n");
        list_fields(schema, 2, recursive, &mut out);
    }
    Ok(out)
}

/// `ikadactl explain`.
///
/// # Errors
/// There is no such type or field.
pub fn run(args: &Explain) -> Result<()> {
    output::write(explain(&args.path, args.recursive)?.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::Kind;

    #[test]
    fn a_path_leads_through_lists_and_a_wrong_one_names_the_fields() {
        let text = explain("meshtimeout.spec.to[0].default", false).unwrap();
        assert!(
            text.starts_with("MeshTimeout.spec.to.default (object)\n")
                && text.contains("\n  idleTimeout (string)\n      "),
            "{text}"
        );
        assert!(
            explain("mtp.spec.from.default.action", false)
                .unwrap()
                .contains("Deny")
        );
        let error = explain("mesh.mtls.backend", false).unwrap_err().to_string();
        assert!(
            error.starts_with("Mesh.mtls has no field \"backend\"") && error.contains("backends"),
            "{error}"
        );
        for kind in Kind::all().filter(|kind| !kind.descriptor().path.is_empty()) {
            assert!(
                explain(kind.name(), true)
                    .unwrap()
                    .contains("\n  name (string, required)\n"),
                "{kind}"
            );
        }
    }
}
