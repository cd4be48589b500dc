//! Measures a JSON text and the resources in it, in one pass that allocates nothing.

use super::{CHECKED, EmbeddedDocument, HELD, MAX_RESOURCE_COST, PREPAID_BYTES, Parts};

/// A body may exceed the limit of a stored resource by this many bytes, for its type and times.
const ENVELOPE_BYTES: usize = 20 << 10;
/// A client sends these fields of a resource back, but they are not stored with its spec.
const UNMEASURED_FIELDS: [&[u8]; 3] = [b"status", b"snis", b"metadata"];
/// The field of a batch that lists its resources.
const RESOURCES_FIELD: &[u8] = b"resources";
/// After this many fields without an object or a list between them, the rest count as a map.
const FEW_FIELDS: usize = 4;
/// The most bytes of a name that an error repeats.
const MAX_NAME_BYTES: usize = 253;

/// The estimate for a JSON text.
#[derive(Clone, Copy, Debug)]
pub struct JsonCost<'a> {
    /// The memory that the request takes, in bytes.
    pub bytes: usize,
    /// The same if the items of `resources` stay text, and are parsed one at a time. Whoever keeps
    /// more of them than [`PREPAID_BYTES`] cover must reserve [`of_kept_resource`] for each.
    pub bytes_as_texts: usize,
    /// The part of each which is needed only while one resource is checked.
    checked: usize,
    longest: Resource<'a>,
    costliest: Resource<'a>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Resource<'a> {
    name: &'a [u8],
    /// Its bytes without blanks. An escape counts as one.
    size: usize,
    cost: usize,
}

/// A resource exceeds a limit, whatever memory the node has.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Oversized {
    /// Its text is too long.
    #[error("{subject} has {size} bytes, the limit is {limit}: split it into several")]
    Text {
        /// The resource, with its name if it has one.
        subject: String,
        /// Its bytes.
        size: usize,
        /// The most that it may have.
        limit: usize,
    },
    /// It has too many parts.
    #[error(
        "{subject} has so many values that checking it would take an estimated {} MiB, the limit \
         is {} MiB: split it into several",
        .cost.div_ceil(1 << 20),
        .limit >> 20
    )]
    Values {
        /// The resource, with its name if it has one.
        subject: String,
        /// Its estimate in bytes.
        cost: usize,
        /// The most that it may take.
        limit: usize,
    },
}

impl Resource<'_> {
    fn subject(&self) -> String {
        if self.name.is_empty() {
            return "the resource".to_owned();
        }
        let name = &self.name[..self.name.len().min(MAX_NAME_BYTES)];
        format!("the resource {:?}", String::from_utf8_lossy(name))
    }
}

impl JsonCost<'_> {
    /// Checks the resources of a write. Each may have `max_bytes` once it is stored.
    ///
    /// # Errors
    /// One of them is too long, or costs more than [`MAX_RESOURCE_COST`].
    pub fn check_resources(&self, max_bytes: usize) -> Result<(), Oversized> {
        if self.longest.size > max_bytes + ENVELOPE_BYTES {
            return Err(Oversized::Text {
                subject: self.longest.subject(),
                size: self.longest.size,
                limit: max_bytes,
            });
        }
        self.check_resource_costs(MAX_RESOURCE_COST)
    }

    /// Checks only what each resource costs.
    ///
    /// # Errors
    /// One of them costs more than `limit`.
    pub fn check_resource_costs(&self, limit: usize) -> Result<(), Oversized> {
        if self.costliest.cost > limit {
            return Err(Oversized::Values {
                subject: self.costliest.subject(),
                cost: self.costliest.cost,
                limit,
            });
        }
        Ok(())
    }
}

/// Estimates a text whose resources are nested in `depth` objects and lists. With 0, the text is
/// one resource. A malformed text is counted to its end, which is further than a parser gets.
pub fn of_json(text: &[u8], depth: usize) -> JsonCost<'_> {
    let scan = Scan::of(text, depth);

    let held = Parts {
        bytes: text.len(),
        ..scan.parts
    };
    let bytes = held.cost(HELD).saturating_add(scan.most_checked);
    let saving = scan.savings - scan.largest_saving;
    JsonCost {
        bytes,
        bytes_as_texts: bytes - saving.saturating_sub(PREPAID_BYTES),
        checked: scan.most_checked,
        longest: scan.longest,
        costliest: scan.costliest,
    }
}

/// The bytes that a resource of a batch takes beyond its text, if it is kept after its check.
pub fn of_kept_resource(text: &str) -> usize {
    Scan::of(text.as_bytes(), 0).parts.saving_as_text()
}

/// The bytes that a batch of these resources takes. Each is a JSON text.
pub fn of_resources<'a>(texts: impl Iterator<Item = &'a str>) -> usize {
    let mut held = 0;
    let mut most_checked = 0;
    for cost in texts.map(|text| of_json(text.as_bytes(), 0)) {
        held += cost.bytes - cost.checked;
        most_checked = most_checked.max(cost.checked);
    }
    held + most_checked
}

#[derive(Default)]
struct Scan<'a> {
    resource_depth: usize,
    depth: usize,
    /// The last byte outside of strings that is not blank.
    previous: u8,
    /// The fields since the last bracket.
    fields_in_row: usize,
    parts: Parts,
    current: Option<OpenResource<'a>>,
    longest: Resource<'a>,
    costliest: Resource<'a>,
    /// The most that checking one resource adds.
    most_checked: usize,
    /// The last name of a field of the batch itself.
    outer_field: &'a [u8],
    /// What its resources save as text, together and at most.
    savings: usize,
    largest_saving: usize,
}

#[derive(Default)]
struct OpenResource<'a> {
    /// What came before it.
    start: Parts,
    name: &'a [u8],
    /// The name of its field that is being read, and the bytes before that.
    field: &'a [u8],
    field_start: usize,
    unmeasured_bytes: usize,
    /// The cost of its most expensive string. They are parsed one at a time.
    document: usize,
}

impl OpenResource<'_> {
    fn end_field(&mut self, bytes: usize) {
        if UNMEASURED_FIELDS.contains(&self.field) {
            self.unmeasured_bytes += bytes - self.field_start;
        }
        self.field_start = bytes;
    }
}

impl<'a> Scan<'a> {
    fn of(text: &'a [u8], depth: usize) -> Self {
        let mut scan = Scan {
            resource_depth: depth,
            ..Scan::default()
        };

        let mut at = 0;
        while at < text.len() {
            let byte = text[at];
            at += 1;
            match byte {
                b' ' | b'\t' | b'\n' | b'\r' => continue,
                b'"' => at += scan.string(&text[at..]),
                b'{' | b'[' => scan.open(byte),
                b'}' | b']' => scan.close(),
                b',' => scan.parts.values += 1,
                b':' => scan.field(),
                _ => {}
            }
            scan.parts.bytes += 1;
            scan.previous = byte;
        }
        scan.end_resource();
        scan
    }

    fn field(&mut self) {
        self.fields_in_row += 1;
        self.parts.entries += usize::from(self.fields_in_row > FEW_FIELDS);
    }

    fn open(&mut self, bracket: u8) {
        if self.depth == self.resource_depth {
            self.current = Some(OpenResource {
                start: self.parts,
                ..OpenResource::default()
            });
        }
        self.depth += 1;
        self.fields_in_row = 0;

        if bracket == b'[' {
            self.parts.lists += 1;
        } else {
            self.parts.objects += 1;
            self.parts.listed_objects += usize::from(self.previous != b':');
        }
    }

    fn close(&mut self) {
        self.depth = self.depth.saturating_sub(1);
        self.fields_in_row = 0;
        if self.depth == self.resource_depth {
            self.end_resource();
        }
    }

    fn end_resource(&mut self) {
        let Some(mut open) = self.current.take() else {
            return;
        };
        open.end_field(self.parts.bytes);

        let parts = self.parts.since(open.start);
        let checked = parts.cost(CHECKED).saturating_add(open.document);
        let resource = Resource {
            name: open.name,
            size: parts.bytes - open.unmeasured_bytes,
            cost: parts.cost(HELD).saturating_add(checked),
        };

        if self.outer_field == RESOURCES_FIELD {
            self.savings += parts.saving_as_text();
            self.largest_saving = self.largest_saving.max(parts.saving_as_text());
        }
        self.most_checked = self.most_checked.max(checked);
        if resource.size > self.longest.size {
            self.longest = resource;
        }
        if resource.cost > self.costliest.cost {
            self.costliest = resource;
        }
    }

    /// Reads what follows an opening quote, and returns how many bytes that took.
    fn string(&mut self, rest: &'a [u8]) -> usize {
        let mut document = EmbeddedDocument::default();
        let mut end = 0;
        while end < rest.len() && rest[end] != b'"' {
            let (byte, len) = match rest[end] {
                b'\\' => unescape(&rest[end + 1..]),
                byte => (byte, 1),
            };
            document.push(byte);
            self.parts.bytes += 1;
            end += len;
        }
        self.parts.bytes += 1;

        if let Some(open) = &mut self.current {
            open.document = open.document.max(document.parts.whole_cost());
            let is_own = self.depth == self.resource_depth + 1;
            if is_own && self.previous != b':' {
                open.end_field(self.parts.bytes);
                open.field = &rest[..end];
            } else if is_own && open.field == b"name" {
                open.name = &rest[..end];
            }
        } else if self.depth < self.resource_depth && self.previous != b':' {
            self.outer_field = &rest[..end];
        }
        end + 1
    }
}

/// What the text after a backslash stands for, and the length of the escape. A character beyond
/// ASCII becomes some byte without a meaning.
fn unescape(rest: &[u8]) -> (u8, usize) {
    let digit = |byte: &u8| char::from(*byte).to_digit(16).unwrap_or(0) as u8;
    match rest {
        [b'u', b'0', b'0', high, low, ..] => (digit(high) * 16 + digit(low), 6),
        [b'u', _, _, _, _, ..] => (b'u', 6),
        [b'n' | b'r' | b't', ..] => (b' ', 2),
        [byte, ..] => (*byte, 2),
        [] => (b'\\', 1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: usize = 100_000;

    fn check(text: &str, depth: usize) -> Result<(), String> {
        let cost = of_json(text.as_bytes(), depth);
        cost.check_resources(LIMIT).map_err(|e| e.to_string())
    }

    #[test]
    fn a_long_resource_is_named_wherever_it_is_in_a_batch() {
        let long = format!(r#"{{"data":"{}","name":"long"}}"#, "a".repeat(2 * LIMIT));
        let batch = format!(r#"{{"resources":[{{"name":"a"}},{long},{{}}]}}"#);

        let error = check(&batch, 2).unwrap_err();

        let start = format!("the resource \"long\" has {} bytes", long.len() - 1);
        assert!(error.starts_with(&start), "{error}");
    }

    #[test]
    fn what_is_not_stored_does_not_make_a_resource_too_long() {
        let text = "a".repeat(LIMIT);
        let blanks = " \n".repeat(LIMIT);
        let escapes = r"\u003c".repeat(LIMIT);
        let body = format!(r#"{{"snis":["{text}"],{blanks}"data":"{escapes}","status":"{text}"}}"#);

        assert_eq!(check(&body, 0), Ok(()));
        assert!(check(&body.replace("snis", "spec"), 0).is_err());
    }

    #[test]
    fn only_one_resource_of_a_batch_is_checked_at_a_time() {
        let resource = format!(r#"{{"rules":[{}{{}}]}}"#, "{},".repeat(1000));
        let batch = format!("[{}]", [resource.as_str(); 10].join(","));

        let cost = of_json(batch.as_bytes(), 1).bytes;

        assert!(cost < of_json(batch.as_bytes(), 0).bytes * 2 / 3);
    }

    #[test]
    fn only_the_resources_of_a_batch_cost_less_as_text() {
        let resource = format!(r#"{{"rules":[{}{{}}]}}"#, "{},".repeat(100));
        let items = [resource.as_str(); 1000].join(",");
        let costs = |start: &str| {
            let batch = format!("{{{start}:[{items}]}}");
            let cost = of_json(batch.as_bytes(), 2);
            (cost.bytes_as_texts, cost.bytes)
        };

        let (as_texts, as_trees) = costs(r#""resources""#);
        assert!(as_texts < as_trees / 10);
        assert!(as_texts > PREPAID_BYTES + of_json(resource.as_bytes(), 0).bytes);
        for other in [r#""delete""#, r#""resources":[],"delete""#] {
            let (as_texts, as_trees) = costs(other);
            assert_eq!(as_texts, as_trees, "{other}");
        }
    }

    #[test]
    fn a_document_in_a_string_counts_however_it_is_escaped() {
        for pair in ["a: ,", r"a\u003a \u002c", "? ,"] {
            let body = format!(r#"{{"value":"[{}]"}}"#, pair.repeat(1000));

            assert!(of_json(body.as_bytes(), 0).bytes > 1000 * HELD.objects);
        }
    }

    #[test]
    fn a_truncated_text_costs_what_it_has_so_far() {
        let whole = br#"]}{"name":"a\u00e9\"","rules":[{},{"status":[1]},{}],"snis":"\\"}"#;

        for end in 0..=whole.len() {
            let text = &whole[..end];
            let objects = text.iter().filter(|byte| **byte == b'{').count();

            assert!(of_json(text, 0).bytes >= objects * (HELD.objects + CHECKED.objects));
        }
    }
}
