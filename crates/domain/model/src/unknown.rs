//! The fields of a body that its kind does not have. They cause a warning, because Kuma accepts
//! them, but a security policy is rejected for them.

use crate::violation::{Path, Violation};

/// Most fields that are named; one line tells how many more there are.
pub const MAX_NAMED: usize = 10;
/// Longest name of a field that is repeated, in characters.
const MAX_NAME: usize = 64;

/// Collects unknown fields in the order in which they are found.
#[derive(Default)]
pub struct Unknown {
    /// Each field with a hint at the known field that it resembles.
    named: Vec<(Path, String)>,
    more: usize,
}

impl Unknown {
    /// A field at this place that is none of the known ones.
    pub fn add(&mut self, at: &Path, name: &str, known: impl Iterator<Item = &'static str>) {
        if self.named.len() >= MAX_NAMED {
            self.more += 1;
            return;
        }
        let letters = |text: &str| {
            text.trim_end_matches('s')
                .bytes()
                .filter(u8::is_ascii_alphanumeric)
                .map(|b| b.to_ascii_lowercase())
                .collect::<Vec<_>>()
        };
        let wanted = letters(name);
        let known: Vec<&str> = known.collect();
        let same = known
            .iter()
            .find(|k| !wanted.is_empty() && letters(k) == wanted);
        let hint = same
            .or_else(|| crate::spelling::closest(name, &known))
            .map(|k| format!("; {k:?} is known"))
            .unwrap_or_default();
        let plain = !name.is_empty()
            && name.len() <= MAX_NAME
            && name
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_'));
        let at = if plain {
            at.field(name)
        } else {
            at.key(&name.chars().take(MAX_NAME).collect::<String>())
        };
        self.named.push((at, hint));
    }
    /// A violation for each of those that are named.
    pub fn violations(&self) -> Vec<Violation> {
        self.named
            .iter()
            .map(|(at, hint)| Violation::new(at.as_str(), format!("unknown field{hint}")))
            .collect()
    }
    /// A line for each, and one for those that are not named.
    pub fn into_texts(self) -> Vec<String> {
        let Unknown { named, more } = self;
        let mut named: Vec<String> = named
            .into_iter()
            .map(|(at, hint)| format!("{at}: unknown field, it has no effect{hint}"))
            .collect();
        if more > 0 {
            named.push(format!("{more} more unknown fields have no effect"));
        }
        named
    }
}
