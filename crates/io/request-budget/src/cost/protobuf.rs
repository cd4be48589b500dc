//! Measures a protobuf message without its schema.

use super::{EmbeddedDocument, Parts, of_json};

/// Copies of the message's bytes that exist while it is processed.
pub(crate) const COPIES: usize = 4;
/// Memory of one string, map entry or nested message of protobuf, in bytes. An empty one has two
/// bytes on the wire.
const FIELD: usize = 256;
/// JSON inside a protobuf field is counted when it has this many bytes. Less is negligible, and no
/// service parses more.
const EMBEDDED_JSON: std::ops::RangeInclusive<usize> = (4 << 10)..=(2 << 20);

/// A message can begin like JSON, so JSON is measured at every level. That may read each byte this
/// often.
const MAX_JSON_PASSES: usize = 8;

/// What the fields at the top of a message are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fields {
    /// They are only decoded.
    #[default]
    Data,
    /// Each is turned into JSON and checked, one at a time.
    Resources,
}

/// Estimates a message in bytes. It is `None` if its fields alone take more than `limit`.
///
/// The schema is unknown, so every length-delimited field down to `max_depth` is read as a nested
/// message for as long as it looks like one. That can overestimate a string, but it never
/// underestimates a message.
pub fn of_protobuf(
    message: &[u8],
    fields: Fields,
    max_depth: usize,
    limit: usize,
) -> Option<usize> {
    let mut scan = Scan {
        fields,
        max_depth,
        max_fields: limit / FIELD,
        json_left: Some(message.len().saturating_mul(MAX_JSON_PASSES)),
        ..Scan::default()
    };
    scan.message(message, max_depth);

    scan.json_left?;
    let bytes = message
        .len()
        .saturating_mul(COPIES)
        .saturating_add(scan.parts.values.saturating_mul(FIELD));
    (scan.parts.values <= scan.max_fields).then_some(bytes.saturating_add(scan.largest_document))
}

#[derive(Default)]
struct Scan {
    fields: Fields,
    max_depth: usize,
    max_fields: usize,
    /// The bytes that may still be measured as JSON, or `None` if there were too many.
    json_left: Option<usize>,
    /// Each field is a value, and each complete message in a field is an object.
    parts: Parts,
    /// Embedded documents are parsed one at a time, so only the most expensive one counts.
    largest_document: usize,
}

fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..70).step_by(7) {
        let byte = *bytes.split_off_first()?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

impl Scan {
    /// Counts fields up to the first byte that is not protobuf, because a decoder has allocated
    /// those by the time it fails. Returns `None` if there is such a byte.
    fn message(&mut self, mut rest: &[u8], depth: usize) -> Option<()> {
        while !rest.is_empty() && depth > 0 && self.parts.values <= self.max_fields {
            let key = varint(&mut rest).filter(|key| key >> 3 != 0)?;
            match key & 7 {
                0 => _ = varint(&mut rest)?,
                1 => rest = rest.get(8..)?,
                2 => {
                    let len = usize::try_from(varint(&mut rest)?).ok()?;
                    self.field(rest.split_off(..len)?, depth);
                }
                // Decoders skip unknown groups and continue behind them.
                3 | 4 => {}
                5 => rest = rest.get(4..)?,
                _ => return None,
            }
        }
        Some(())
    }

    fn field(&mut self, payload: &[u8], depth: usize) {
        let before = self.parts;
        self.parts.values += 1;

        let is_large = EMBEDDED_JSON.contains(&payload.len());
        if is_large && matches!(payload.trim_ascii_start().first(), Some(b'{' | b'[')) {
            self.json_left = self.json_left.and_then(|it| it.checked_sub(payload.len()));
            if self.json_left.is_some() {
                self.largest_document = self.largest_document.max(of_json(payload, 0).bytes);
            }
        }
        let is_message = self.message(payload, depth - 1);
        self.parts.objects += usize::from(is_message.is_some());

        if self.fields == Fields::Resources && is_large && depth == self.max_depth {
            let mut document = EmbeddedDocument::default();
            payload.iter().for_each(|byte| document.push(*byte));

            let mut fields = self.parts.since(before);
            // Any byte may be an item of a packed list, which takes half as much as other values.
            fields.values += payload.len() / 2;
            let cost = fields
                .whole_cost()
                .saturating_add(document.parts.whole_cost());
            self.largest_document = self.largest_document.max(cost);
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A length-delimited field.
    pub(crate) fn field(number: u8, payload: &[u8]) -> Vec<u8> {
        let mut out = vec![number << 3 | 2];
        let mut len = payload.len();
        while len >= 0x80 {
            out.push(len as u8 | 0x80);
            len >>= 7;
        }
        out.push(len as u8);
        out.extend(payload);
        out
    }

    fn cost(message: &[u8]) -> usize {
        of_protobuf(message, Fields::Data, 100, usize::MAX).unwrap()
    }

    #[test]
    fn empty_items_count_wherever_they_are() {
        let items = b"\x1a\x00".repeat(1000);
        let after_scalars_and_a_group = [
            b"\x08\x96\x01\x11abcdefgh\x1dabcd\x7b\x08\x01\x7c",
            &items[..],
        ]
        .concat();
        let before_garbage = [&items[..], b"\xff"].concat();
        for message in [
            &items,
            &field(2, &field(1, &items)),
            &after_scalars_and_a_group,
            &field(1, &before_garbage),
        ] {
            assert!(cost(message) >= 1000 * FIELD, "{}", cost(message));
            assert_eq!(of_protobuf(message, Fields::Data, 100, 999 * FIELD), None);
        }
        assert!(
            of_protobuf(&field(2, &field(1, &items)), Fields::Data, 2, 999 * FIELD).is_some(),
            "nothing below the depth is decoded"
        );
    }

    #[test]
    fn ordinary_text_costs_little_more_than_its_bytes() {
        let text = "cluster.backend_svc_8080.upstream_rq_total: 12345\n".repeat(2000);
        assert!(cost(&field(3, text.as_bytes())) < 2 * COPIES * text.len());
    }

    #[test]
    fn the_most_expensive_embedded_json_counts_once() {
        let spec = field(5, format!(" [{}0]", "0,".repeat(10_000)).as_bytes());
        assert!(cost(&spec) > 10_000 * FIELD);
        assert!(cost(&spec.repeat(4)) < 2 * cost(&spec));
    }

    #[test]
    fn the_most_expensive_resource_counts_once() {
        let resource = field(2, &b"\x1a\x02\x08\x01".repeat(2000));
        let cost =
            |message: &[u8]| of_protobuf(message, Fields::Resources, 100, usize::MAX).unwrap();

        assert!(
            cost(&resource) > 2000 * 4 * 640,
            "four trees of its objects"
        );
        assert!(cost(&resource.repeat(4)) < 2 * cost(&resource));
    }

    #[test]
    fn a_message_that_begins_like_json_hides_no_json() {
        let json = format!("[{}{{}}]", "{},".repeat(10_000));
        let id = [&b"]\""[..], &[b'a'; 89]].concat();
        let node = [field(1, &id), field(3, json.as_bytes())].concat();

        assert!(cost(&field(1, &node)) > of_json(json.as_bytes(), 0).bytes);
    }

    #[test]
    fn truncated_and_deep_messages_are_scanned_without_a_panic() {
        let deep = (0..2000).fold(Vec::new(), |inner, _| field(1, &inner));
        assert!(
            of_protobuf(&deep, Fields::Data, 100, 100 * FIELD).is_some()
                && of_protobuf(&deep, Fields::Data, 100, 99 * FIELD).is_none()
        );
        let whole = [field(1, b"abc"), vec![0x0a], vec![0xff; 12]].concat();
        for end in 0..=whole.len() {
            assert!(cost(&whole[..end]) <= end * COPIES + FIELD);
        }
    }
}
