//! Canonical encoding: the same content has the same bytes in every process.
//!
//! prost writes fields in the order of their numbers, but map fields (`filter_metadata`,
//! `Struct.fields`, `policies`, …) in the order of a randomly seeded `HashMap`. So every encoded
//! message is walked once with a table of its type, and the entries of map fields are put into the
//! order of their encoded bytes. Messages that reach no map are not walked. `Any` is opaque here:
//! [`pack`] makes its value canonical when it is built. The walk is linear in the size of the
//! message and allocates only for maps of several entries.
//!
//! A version is the first 64 bits of SHA-256 over these bytes, thus the same on every node. A
//! gateway hashes a large route configuration piece by piece.

use envoy_types::pb::google::protobuf::Any;
use ikada_message::message;
use ikada_pki::sha256;
use ikada_policy::budget;
use prost::{Message, Name};
use std::{ops::Range, sync::OnceLock};

/// Names and numbers of fields are the same in every process, and a lookup must be quick.
type HashMap<K, V> = std::collections::HashMap<K, V, foldhash::fast::FixedState>;

/// A type URL is this and the full name of the type.
pub(crate) const TYPE_PREFIX: &str = "type.googleapis.com/";

/// One line for each message type from which a map can be reached: its name, then `NUMBER=LINE` for
/// each field that leads to a map. `LINE` is the line of the field's type, counted from 0, and is
/// empty if that type reaches no map. A `*` after the number marks a map field.
/// `assets/generate.py` writes the file, so that a process can generate configurations without
/// loading Envoy's descriptors.
const MAPS: &str = include_str!("../../assets/maps.txt");

/// What the walk needs of a message type: for each field number, the index of the field's shape and
/// whether the field is a map.
type Shape = HashMap<u32, (Option<usize>, bool)>;

struct Shapes {
    by_name: HashMap<&'static str, usize>,
    shapes: Vec<Shape>,
}

fn shapes() -> &'static Shapes {
    static SHAPES: OnceLock<Shapes> = OnceLock::new();
    SHAPES.get_or_init(|| {
        let entry = |text: &str| {
            let (number, line) = text.split_once('=')?;
            Some((
                number.trim_end_matches('*').parse::<u32>().ok()?,
                (line.parse::<usize>().ok(), number.ends_with('*')),
            ))
        };
        let lines = || MAPS.lines().filter_map(|line| line.split_once(' '));
        Shapes {
            by_name: lines()
                .enumerate()
                .map(|(index, (name, _))| (name, index))
                .collect(),
            shapes: lines()
                .map(|(_, fields)| fields.split(' ').filter_map(entry).collect())
                .collect(),
        }
    })
}

/// Reads a varint at `*at`.
fn varint(bytes: &[u8], at: &mut usize) -> Option<u64> {
    let mut value = 0u64;
    for shift in (0..70).step_by(7) {
        let b = *bytes.get(*at)?;
        *at += 1;
        value |= u64::from(b & 0x7f).checked_shl(shift)?;
        if b & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

/// Deepest nesting that is walked; Envoy's own limit is 100.
const MAX_DEPTH: usize = 100;

/// Reads the field at `*at`: its number, and where its content begins if it has a length.
fn field(bytes: &[u8], at: &mut usize) -> Option<(u32, Option<usize>)> {
    let tag = varint(bytes, at)?;
    let len = match tag & 7 {
        0 => varint(bytes, at).map(|_| 0)?,
        1 => 8,
        2 => usize::try_from(varint(bytes, at)?).ok()?,
        5 => 4,
        _ => return None,
    };
    let content = (tag & 7 == 2).then_some(*at);
    *at = at.checked_add(len).filter(|end| *end <= bytes.len())?;
    Some((u32::try_from(tag >> 3).ok()?, content))
}

/// A field of an encoded message.
pub(crate) struct Field<'m> {
    pub(crate) number: u32,
    /// Its place in the message, including its key.
    pub(crate) range: Range<usize>,
    /// It is empty for a field without a length.
    pub(crate) content: &'m [u8],
}

/// The fields of a message, up to the first that cannot be read.
pub(crate) fn fields(message: &[u8]) -> impl Iterator<Item = Field<'_>> {
    let mut at = 0;
    std::iter::from_fn(move || {
        let start = at;
        let (number, content) = field(message, &mut at)?;
        Some(Field {
            number,
            range: start..at,
            content: message.get(content.unwrap_or(at)..at)?,
        })
    })
}

/// Visits the content of every field that has a length, at any depth and also inside an `Any`.
/// Every string of the message is among them.
pub(crate) fn each_string<'m>(message: &'m [u8], mut visit: impl FnMut(&'m [u8])) {
    let mut unread = vec![message];
    while let Some(bytes) = unread.pop() {
        let mut at = 0;
        while let Some((_, content)) = field(bytes, &mut at) {
            if let Some(content) = content.and_then(|start| bytes.get(start..at)) {
                visit(content);
                unread.push(content);
            }
        }
    }
}

/// Orders the maps of a message where they are: no length changes. `None` when the bytes are no
/// message.
fn walk(all: &[Shape], shape: &Shape, bytes: &mut [u8], depth: usize) -> Option<()> {
    if depth > MAX_DEPTH {
        return Some(());
    }
    // Of the map that is being read; its entries are adjacent in prost's output.
    let mut at = 0;
    let mut map = 0;
    let mut first = 0;
    let mut entries = 0;
    while at < bytes.len() {
        let start = at;
        let (number, content) = field(bytes, &mut at)?;
        if number != map {
            order(&mut bytes[first..start], entries)?;
            map = number;
            first = start;
            entries = 0;
        }
        if let Some((content, (child, is_map))) = content.zip(shape.get(&number)) {
            if let Some(child) = child {
                walk(all, all.get(*child)?, &mut bytes[content..at], depth + 1)?;
            }
            entries += usize::from(*is_map);
        }
    }
    order(&mut bytes[first..], entries)
}

/// Orders so many entries of a map by their content.
fn order(bytes: &mut [u8], count: usize) -> Option<()> {
    if count < 2 {
        return Some(());
    }
    let copy = bytes.to_vec();
    let mut at = 0;
    let mut entries = Vec::with_capacity(count);
    while at < copy.len() {
        let start = at;
        let content = field(&copy, &mut at)?.1?;
        entries.push((&copy[content..at], &copy[start..at]));
    }
    entries.sort_unstable();
    at = 0;
    for (_, entry) in entries {
        bytes[at..at + entry.len()].copy_from_slice(entry);
        at += entry.len();
    }
    Some(())
}

/// The canonical form of an encoded message of the type with this full name. What cannot be read of
/// it stays as it is.
pub fn canonical(full_name: &str, mut bytes: Vec<u8>) -> Vec<u8> {
    budget::bytes(bytes.len());
    let all = shapes();
    if let Some(shape) = all.by_name.get(full_name).and_then(|i| all.shapes.get(*i)) {
        walk(&all.shapes, shape, &mut bytes, 0);
    }
    bytes
}

/// One message of two, in the order of numbers. `part` has a single field, which may be repeated
/// and which `rest` has not.
pub(crate) fn joined(rest: &[u8], part: &[u8]) -> Vec<u8> {
    let own = field(part, &mut 0).map_or(0, |(number, _)| number);
    let mut at = 0;
    let mut split = 0;
    while field(rest, &mut at).is_some_and(|(number, _)| number < own) {
        split = at;
    }
    [&rest[..split], part, &rest[split..]].concat()
}

/// Canonical bytes of a message.
pub fn encode<M: Message + Name>(message: &M) -> Vec<u8> {
    canonical(&M::full_name(), message.encode_to_vec())
}

/// A message as `Any` with the type URL `type.googleapis.com/…` and a canonical value.
pub fn pack<M: Message + Name>(message: &M) -> Any {
    let name = M::full_name();
    message!(Any {
        type_url: [TYPE_PREFIX, &name].concat(),
        value: canonical(&name, message.encode_to_vec()),
    })
}

/// The message inside an `Any`, if it is of this type and can be read.
pub fn unpack<M: Message + Name + Default>(any: &Any) -> Option<M> {
    if any.type_url.rsplit('/').next() != Some(M::full_name().as_str()) {
        return None;
    }
    M::decode(any.value.as_slice()).ok()
}

/// Content version: the first 64 bits of SHA-256.
pub fn version(bytes: &[u8]) -> u64 {
    sha256(bytes)
        .iter()
        .take(8)
        .fold(0, |v, b| v << 8 | u64::from(*b))
}

#[cfg(test)]
mod tests {
    use super::*;
    use envoy_types::pb::{
        envoy::config::core::v3::Metadata,
        google::protobuf::{Struct, Value, value::Kind as V},
    };

    fn text(s: &str) -> Value {
        message!(Value {
            kind: Some(V::StringValue(s.into())),
        })
    }

    #[test]
    fn the_table_of_maps_agrees_with_the_descriptors() {
        let all = shapes();
        for message in crate::wire::json::pool().all_messages() {
            let entry = |field: prost_reflect::FieldDescriptor| {
                let child = all
                    .by_name
                    .get(field.kind().as_message()?.full_name())
                    .copied();
                (field.is_map() || child.is_some())
                    .then_some((field.number(), (child, field.is_map())))
            };
            let expected: Shape = message.fields().filter_map(entry).collect();
            let listed = all
                .by_name
                .get(message.full_name())
                .map(|index| all.shapes[*index].clone())
                .unwrap_or_default();
            assert_eq!(
                listed,
                expected,
                "{}: run assets/generate.py",
                message.full_name()
            );
        }
    }

    #[test]
    fn map_order_does_not_show() {
        let make = |reverse: bool| {
            let mut keys: Vec<String> = (0..40).map(|i| format!("key-{i}")).collect();
            if reverse {
                keys.reverse();
            }
            let mut m = Metadata::default();
            for outer in &keys {
                let fields = keys.iter().map(|k| (k.clone(), text(k))).collect();
                m.filter_metadata
                    .insert(outer.clone(), message!(Struct { fields }));
            }
            m
        };
        // Each HashMap has its own seed, so raw encodings of equal maps differ.
        let a = make(false);
        let b = make(true);
        assert_ne!(a.encode_to_vec(), b.encode_to_vec());
        assert_eq!(encode(&a), encode(&b));
        assert_eq!(Metadata::decode(encode(&a).as_slice()).unwrap(), a);
    }

    #[test]
    fn parts_come_to_the_bytes_of_the_whole() {
        use envoy_types::pb::envoy::config::listener::v3::{FilterChain, Listener};
        let part = message!(Listener {
            filter_chains: vec![message!(FilterChain { name: "c".into() }); 2],
        });
        let rest = message!(Listener {
            name: "l".into(),
            stat_prefix: "s".into(),
        });
        assert_eq!(
            joined(&encode(&rest), &encode(&part)),
            encode(&message!(Listener {
                filter_chains: part.filter_chains,
                ..rest
            }))
        );
    }

    #[test]
    fn foreign_bytes_come_back() {
        assert_eq!(
            canonical("envoy.config.core.v3.Metadata", vec![0xff, 1, 2]),
            vec![0xff, 1, 2]
        );
        assert_eq!(canonical("no.Such", vec![1]), vec![1]);
    }

    #[test]
    fn versions_are_stable() {
        assert_eq!(version(b"abc"), 0xba78_16bf_8f01_cfea);
    }
}
