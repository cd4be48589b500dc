//! Reads JSON into a struct without failing, for the answers of any version of Kuma or Ikada.
//!
//! A field that is missing, null or of another type gets its zero value, and does not affect the
//! other fields. An `Option` is `None` if its field is missing or null. Unknown fields are ignored.

use ikada_model::JsonExt;
use serde::{
    Deserializer,
    de::{
        DeserializeOwned, IntoDeserializer, Visitor,
        value::{MapDeserializer, SeqDeserializer},
    },
    forward_to_deserialize_any,
};
use serde_json::{Error, Result, Value};

/// Reads a type that consists of structs, maps, lists, options, `String`, `bool`, `u64`, `i64` and
/// `Value`. Other types have no zero value here, so a mismatch in one gives the default of `T`.
pub fn read<T: DeserializeOwned + Default>(value: &Value) -> T {
    T::deserialize(Lenient(value)).unwrap_or_default()
}

struct Lenient<'de>(&'de Value);

impl<'de> IntoDeserializer<'de, Error> for Lenient<'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Lenient<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.0.deserialize_any(visitor)
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_bool(self.0.as_bool().unwrap_or_default())
    }

    fn deserialize_i64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_i64(self.0.as_i64().unwrap_or_default())
    }

    fn deserialize_u64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_u64(self.0.number())
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_str(self.0.text())
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if self.0.is_null() {
            visitor.visit_none()
        } else {
            visitor.visit_some(self)
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_seq(SeqDeserializer::new(self.0.items().iter().map(Lenient)))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let entries = self
            .0
            .entries()
            .map(|(key, value)| (key.as_str(), Lenient(value)));
        visitor.visit_map(MapDeserializer::new(entries))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        let entries = fields.iter().map(|&field| (field, Lenient(&self.0[field])));
        visitor.visit_map(MapDeserializer::new(entries))
    }

    forward_to_deserialize_any! {
        i8 i16 i32 u8 u16 u32 f32 f64 char str bytes byte_buf unit unit_struct newtype_struct tuple
        tuple_struct enum identifier ignored_any
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_api_types::inspection::ResourceMeta;
    use serde_json::json;

    #[derive(Debug, Default, PartialEq, serde::Deserialize)]
    struct Page {
        total: u64,
        next: Option<String>,
        items: Vec<ResourceMeta>,
    }

    #[test]
    fn an_odd_field_does_not_affect_the_others() {
        let item = json!({"name": "web", "mesh": 7, "labels": null, "unknown": []});
        let page: Page = read(&json!({"total": "2", "next": "link", "items": [null, item]}));
        let web = ResourceMeta {
            name: "web".to_owned(),
            ..ResourceMeta::default()
        };
        assert_eq!(page.total, 0);
        assert_eq!(page.next.as_deref(), Some("link"));
        assert_eq!(page.items, [ResourceMeta::default(), web]);
    }

    #[test]
    fn only_an_object_fills_a_struct() {
        for other in [json!(null), json!("text"), json!([1, "link", []])] {
            assert_eq!(read::<Page>(&other), Page::default());
        }
    }
}
