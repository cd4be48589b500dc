//! Bounds what YAML anchors and aliases copy. An alias is a few bytes of text, and can stand for a
//! value of any size and depth.

use super::MAX_COPIED_BYTES;
use serde_json::Value;

/// Memory of a value besides its text, and of the smallest non-empty map, in bytes.
const VALUE_BYTES: usize = 32;
const MAP_BYTES: usize = 640;

/// Anchors and aliases copy more than [`MAX_COPIED_BYTES`].
#[derive(Debug, thiserror::Error)]
#[error("anchors and aliases repeat more than {} MiB", MAX_COPIED_BYTES >> 20)]
pub(super) struct BudgetExceeded;

/// The bytes that anchors and aliases may still copy. A program that keeps many documents in memory
/// reads them all with one budget.
#[derive(Debug)]
pub struct AliasBudget(usize);

impl Default for AliasBudget {
    fn default() -> AliasBudget {
        AliasBudget(MAX_COPIED_BYTES)
    }
}

impl AliasBudget {
    pub(super) fn charge(&mut self, size: Size) -> Result<(), BudgetExceeded> {
        self.0 = self.0.checked_sub(size.bytes).ok_or(BudgetExceeded)?;
        Ok(())
    }
}

/// What a copy of a value costs.
#[derive(Clone, Copy)]
pub(super) struct Size {
    pub nodes: usize,
    pub bytes: usize,
    /// Levels of nesting below the value.
    pub height: usize,
}

impl Size {
    pub fn of(value: &Value) -> Size {
        let leaf = |bytes: usize| Size {
            nodes: 1,
            bytes: VALUE_BYTES + bytes,
            height: 0,
        };
        match value {
            Value::String(text) => leaf(text.len()),
            Value::Array(items) => items.iter().map(Size::of).fold(leaf(0), Size::with),
            Value::Object(map) => map
                .iter()
                .flat_map(|(key, value)| [leaf(key.len()), Size::of(value)])
                .fold(leaf(MAP_BYTES), Size::with),
            _ => leaf(0),
        }
    }

    fn with(self, child: Size) -> Size {
        Size {
            nodes: self.nodes + child.nodes,
            bytes: self.bytes + child.bytes,
            height: self.height.max(child.height + 1),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{documents, parse},
        *,
    };

    fn message(text: &str) -> String {
        parse(text).map(drop).unwrap_err().message
    }

    #[test]
    fn long_values_keys_merges_and_anchors_count_by_their_bytes() {
        let long = "x".repeat(100_000);
        for text in [
            format!("a: &a {long}\nb: [{}]", "*a,".repeat(700)),
            format!("a: &a {long}\nb: [{}]", "{*a : 1},".repeat(700)),
            format!("a: &a\n  ? {long}\n  : 1\nb: [{}]", "{<<: *a},".repeat(700)),
            // Each anchor keeps a copy of everything below it.
            format!(
                "a: &a {long}\nb: {}{}{}",
                (0..90).map(|n| format!("&n{n} [")).collect::<String>(),
                "*a,".repeat(10),
                "]".repeat(90)
            ),
        ] {
            assert_eq!(
                message(&text),
                "anchors and aliases repeat more than 64 MiB",
                "{}",
                text.replace(&long, "…")
            );
        }
    }

    #[test]
    fn the_depth_of_an_alias_adds_to_the_depth_of_its_place() {
        let nested = |levels: usize, inner: &str| {
            format!("{}{inner}{}", "[".repeat(levels), "]".repeat(levels))
        };
        let text = |levels| format!("a: &a {}\nb: {}", nested(50, "x"), nested(levels, "*a"));
        assert_eq!(
            parse(&text(49)).unwrap()["b"],
            parse(&format!("b: {}", nested(99, "x"))).unwrap()["b"]
        );
        assert_eq!(
            message(&text(50)),
            "lists and maps are nested deeper than 100"
        );
    }

    #[test]
    fn documents_can_share_one_budget() {
        let stream = format!(
            "---\na: &a {}\nb: [{}]\n",
            "x".repeat(10_000),
            "*a,".repeat(2500)
        )
        .repeat(3);
        let mut budget = AliasBudget::default();
        let read: Vec<bool> = documents(&stream)
            .iter()
            .map(|document| document.resources_within(&mut budget).is_ok())
            .collect();
        assert_eq!(read, [true, true, false]);
    }
}
