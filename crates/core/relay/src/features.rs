//! Corrects the features that Envoy announces. They are fixed in its bootstrap configuration, which
//! may be a saved one.

use bytes::Bytes;
use prost::encoding::{self, DecodeContext, decode_key, skip_field};

/// The fields from a `Node` to the items of its lists: `metadata`, `fields`, `value`, `list_value`
/// and `values`.
const ITEM_PATH: [u32; 5] = [3, 1, 2, 6, 1];
/// The field `string_value` of a `Value`.
const STRING_VALUE: u32 = 3;

/// Returns an encoded `Node` without this feature. A malformed one stays as it is.
pub fn without_feature(node: Bytes, feature: &str) -> Bytes {
    let mut item = Vec::new();
    encoding::string::encode(STRING_VALUE, &feature.to_owned(), &mut item);
    without_item(&node, &ITEM_PATH, &item).map_or(node, Bytes::from)
}

fn without_item(mut rest: &[u8], path: &[u32], item: &[u8]) -> Option<Vec<u8>> {
    let (wanted, deeper) = path.split_first()?;
    let mut kept = Vec::new();
    while !rest.is_empty() {
        let from = rest;
        let (field, wire_type) = decode_key(&mut rest).ok()?;
        if field != *wanted {
            skip_field(wire_type, field, &mut rest, DecodeContext::default()).ok()?;
            kept.extend_from_slice(&from[..from.len() - rest.len()]);
            continue;
        }

        let mut value = Vec::<u8>::new();
        encoding::bytes::merge(wire_type, &mut value, &mut rest, DecodeContext::default()).ok()?;
        if !deeper.is_empty() {
            encoding::bytes::encode(field, &without_item(&value, deeper, item)?, &mut kept);
        } else if value != item {
            encoding::bytes::encode(field, &value, &mut kept);
        }
    }
    Some(kept)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn field(number: u32, value: Vec<u8>) -> Vec<u8> {
        let mut encoded = Vec::new();
        encoding::bytes::encode(number, &value, &mut encoded);
        encoded
    }

    fn node(features: &[&str]) -> Bytes {
        let text = |number, text: &str| field(number, text.as_bytes().to_vec());
        let entry = |key, value| field(1, [text(1, key), field(2, value)].concat());
        let items = features.iter().flat_map(|it| field(1, text(3, it)));
        let metadata = [
            entry("features", field(6, items.collect())),
            entry("name", text(3, "b")),
        ];
        Bytes::from([text(1, "id"), field(3, metadata.concat())].concat())
    }

    #[test]
    fn only_the_feature_leaves_a_node() {
        let all = node(&["a", "b", "c"]);
        let cut = all.slice(..all.len() - 1);

        assert_eq!(without_feature(all.clone(), "b"), node(&["a", "c"]));
        assert_eq!(without_feature(all.clone(), "d"), all);
        assert_eq!(without_feature(cut.clone(), "b"), cut);
    }
}
