//! Estimates how much memory a request takes while it is processed, without decoding it.
//!
//! Length says little: the two bytes of `{}` become a struct, and a node of a B-tree in each copy
//! of the parsed tree. So the estimate counts what the text consists of. The weights are upper
//! bounds for every kind, which `rest/api/tests/growth/memory.rs` compares with real allocations.
//! They leave out the generation of proxies from a policy, which has its own budget.

mod json;
pub(crate) mod protobuf;

pub use json::{JsonCost, Oversized, of_json, of_kept_resource, of_resources};
pub use protobuf::{Fields, of_protobuf};

/// The most that a written resource may cost, in bytes. It fits the budget of a node with 1 GiB.
pub const MAX_RESOURCE_COST: usize = 448 << 20;
/// What [`JsonCost::bytes_as_texts`] includes for the resources that are kept, besides the largest.
pub const PREPAID_BYTES: usize = 4 << 20;
/// What a resource that is held as text takes besides that, for its key and its part of the answer.
const TEXT_OVERHEAD_BYTES: usize = 1200;

/// How many there are of each part of a document, or what each takes in bytes.
#[derive(Clone, Copy, Default)]
struct Parts {
    bytes: usize,
    /// The fields of objects and the items of lists.
    values: usize,
    lists: usize,
    objects: usize,
    /// The objects in lists. They also count as objects. Each gets room for all fields of its type,
    /// and its defaults.
    listed_objects: usize,
    /// The entries of maps, such as labels. They also count as values. Few fields fit into their
    /// object's first node, but these need further ones, and are copied into indexes.
    entries: usize,
}

/// What a request holds until it is answered.
const HELD: Parts = Parts {
    bytes: 6,
    values: 220,
    lists: 300,
    objects: 1600,
    listed_objects: 600,
    entries: 300,
};
/// What a resource takes in addition while it is decoded and checked. That is one at a time.
const CHECKED: Parts = Parts {
    bytes: 10,
    values: 500,
    lists: 400,
    objects: 1700,
    listed_objects: 1500,
    entries: 300,
};

/// The most bytes of a text that has at most this estimate.
pub fn longest_text(cost: usize) -> usize {
    cost / HELD.bytes
}

impl Parts {
    fn cost(self, each: Parts) -> usize {
        [
            (self.bytes, each.bytes),
            (self.values, each.values),
            (self.lists, each.lists),
            (self.objects, each.objects),
            (self.listed_objects, each.listed_objects),
            (self.entries, each.entries),
        ]
        .into_iter()
        .fold(0, |sum, (count, bytes)| {
            count.saturating_mul(bytes).saturating_add(sum)
        })
    }

    /// What these parts of a resource no longer take if it is held as text.
    fn saving_as_text(self) -> usize {
        let tree = Parts { bytes: 0, ..self };
        tree.cost(HELD).saturating_sub(TEXT_OVERHEAD_BYTES)
    }

    /// That of a single resource.
    fn whole_cost(self) -> usize {
        self.cost(HELD).saturating_add(self.cost(CHECKED))
    }

    fn since(self, earlier: Parts) -> Parts {
        Parts {
            bytes: self.bytes - earlier.bytes,
            values: self.values - earlier.values,
            lists: self.lists - earlier.lists,
            objects: self.objects - earlier.objects,
            listed_objects: self.listed_objects - earlier.listed_objects,
            entries: self.entries - earlier.entries,
        }
    }
}

/// Counts the parts that a string would have as YAML or JSON. Patches and proxies send such
/// documents, and the estimate does not know which strings they are. A patch also becomes one of
/// Envoy's messages, in which each list is an object, and each item takes as much as a list.
#[derive(Default)]
struct EmbeddedDocument {
    parts: Parts,
    previous: u8,
}

impl EmbeddedDocument {
    #[inline(always)]
    fn push(&mut self, byte: u8) {
        match byte {
            b'{' | b'[' | b':' | b'?' => self.parts.objects += 1,
            b',' => self.add_item(),
            // An item of a list, or the start of another document.
            b' ' | b'\t' | b'\n' | b'\r' if self.previous == b'-' => self.add_item(),
            _ => {}
        }
        self.previous = byte;
    }

    fn add_item(&mut self) {
        self.parts.lists += 1;
        self.parts.values += 1;
    }
}
