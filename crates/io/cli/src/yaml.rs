//! YAML (and JSON) input of people.

use ikada_go_compat::yaml::{YamlError, parse_file};
use serde_json::{Map, Value};

/// One YAML or JSON document as JSON, by the rules of Kuma's tools: `yes` is true, `010` is 8. A
/// repeated key is an error.
///
/// # Errors
/// The mistake with its line; prints as one line.
pub fn parse_yaml(text: &str) -> Result<Value, YamlError> {
    parse_file(text)
}

/// Why a field of a YAML document is not a string.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FieldError {
    #[error("{name}: must be a string, not {value}: put it in quotes")]
    Unquoted { name: String, value: String },
    #[error("{name}: must be a string")]
    NotAString { name: String },
}

/// A field of text, empty where there is none.
///
/// # Errors
/// It is something else, as an unquoted `no` or `12` is.
pub fn text_field<'f>(fields: &'f Map<String, Value>, name: &str) -> Result<&'f str, FieldError> {
    match fields.get(name) {
        None | Some(Value::Null) => Ok(""),
        Some(Value::String(text)) => Ok(text),
        Some(other @ (Value::Bool(_) | Value::Number(_))) => Err(FieldError::Unquoted {
            name: name.to_owned(),
            value: other.to_string(),
        }),
        Some(_) => Err(FieldError::NotAString {
            name: name.to_owned(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn scalars_become_json() {
        let read = |text: &str| parse_yaml(text).unwrap();
        let text = "a: 1\nb: \"1\"\nc: true\nd: 1.5\ne: null\nf: [x, {k: z}]\ng: 10s\nh: 0777\ni: \
                    2020-01-01\n";
        let value = read(text);
        assert_eq!(value["a"], json!(1));
        assert_eq!(value["b"], json!("1"));
        assert_eq!(value["c"], json!(true));
        assert_eq!(value["d"], json!(1.5));
        assert_eq!(value["e"], json!(null));
        assert_eq!(value["f"], json!(["x", {"k": "z"}]));
        assert_eq!(value["g"], json!("10s"));
        assert_eq!(value["h"], json!(511));
        assert_eq!(
            read("a: yes\nb: off\nc: \"yes\"\n"),
            json!({"a": true, "b": false, "c": "yes"})
        );
        assert_eq!(value["i"], json!("2020-01-01"));
        assert_eq!(
            read("{\"type\": \"Mesh\", \"name\": \"a\"}"),
            json!({"type": "Mesh", "name": "a"})
        );
    }

    #[test]
    fn mistakes_are_one_line() {
        let error = parse_yaml("\"gewfew\nx: [").unwrap_err().to_string();
        assert!(!error.contains('\n') && !error.is_empty(), "{error}");
        assert!(parse_yaml("a: 1\na: 2\n").is_err());
    }
}
