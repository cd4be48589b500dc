//! Findings of a validator and the paths they point to.

use crate::go;
use smallvec::SmallVec;
use std::fmt::{self, Display};

/// One broken rule.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Violation {
    /// Path: dot-separated, `[i]` for list elements, `["key"]` for map keys. Empty = the whole
    /// body.
    pub field: String,
    /// What is wrong; part of the contract, clients compare it.
    pub message: String,
}

impl Violation {
    /// A violation.
    pub fn new(field: impl Into<String>, message: impl Display) -> Self {
        Violation {
            field: field.into(),
            message: message.to_string(),
        }
    }
}

impl Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.field.is_empty() {
            f.write_str(&self.message)
        } else {
            write!(f, "{}: {}", self.field, self.message)
        }
    }
}

/// Path of a field. Immutable: every step returns a longer path. Validators make one for each field
/// that they look at, so those of a usual length are not on the heap.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Path(SmallVec<u8, 64>);

impl Path {
    /// The body itself, path "".
    pub fn root() -> Self {
        Path::default()
    }
    /// A path as written.
    pub fn of(path: impl AsRef<str>) -> Self {
        Path(SmallVec::from(path.as_ref().as_bytes()))
    }
    fn with(&self, parts: &[&str]) -> Self {
        let mut text = self.0.clone();
        parts
            .iter()
            .for_each(|part| text.extend_from_slice_copy(part.as_bytes()));
        Path(text)
    }
    /// `<path>.name`, or `name` below the root.
    #[must_use]
    pub fn field(&self, name: &str) -> Self {
        if self.0.is_empty() {
            Path::of(name)
        } else {
            self.with(&[".", name])
        }
    }
    /// `<path>[index]`.
    #[must_use]
    pub fn index(&self, index: usize) -> Self {
        self.with(&["[", itoa::Buffer::new().format(index), "]"])
    }
    /// `<path>["key"]`.
    #[must_use]
    pub fn key(&self, key: &str) -> Self {
        self.with(&["[", &go::quote(key), "]"])
    }
    /// As text.
    pub fn as_str(&self) -> &str {
        // It consists of whole texts.
        str::from_utf8(&self.0).unwrap_or_default()
    }
}

impl Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
impl fmt::Debug for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Path").field(&self.as_str()).finish()
    }
}
impl From<&str> for Path {
    fn from(path: &str) -> Self {
        Path::of(path)
    }
}

/// Where a walk is in a body. It costs nothing until something is found there.
#[derive(Clone, Copy, Debug)]
pub enum Place<'a> {
    /// A path as written.
    Root(&'a str),
    /// See [`Path::field`].
    Field(&'a Place<'a>, &'a str),
    /// See [`Path::index`].
    Index(&'a Place<'a>, usize),
    /// See [`Path::key`].
    Key(&'a Place<'a>, &'a str),
}

impl Place<'_> {
    /// Written out.
    pub fn path(&self) -> Path {
        match *self {
            Place::Root(path) => Path::of(path),
            Place::Field(of, name) => of.path().field(name),
            Place::Index(of, index) => of.path().index(index),
            Place::Key(of, key) => of.path().key(key),
        }
    }
}

impl Display for Place<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path().fmt(f)
    }
}

/// Most violations that are listed. A body of a megabyte can hold a hundred thousand faults; nobody
/// reads the answer to it.
pub const MAX_VIOLATIONS: usize = 1000;
/// No further violation is listed after this many bytes. Each may repeat the same long value.
const MAX_LISTED_BYTES: usize = 256 << 10;

/// Collects violations in the order in which they are found: the first [`MAX_VIOLATIONS`], then one
/// that tells how many more there are.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Violations {
    listed: Vec<Violation>,
    listed_bytes: usize,
    /// Found but not listed.
    more: usize,
}

impl Violations {
    /// None yet.
    pub fn new() -> Self {
        Violations::default()
    }
    /// Adds one.
    pub fn add(&mut self, path: impl Display, message: impl Display) {
        if self.listed.len() < MAX_VIOLATIONS && self.listed_bytes < MAX_LISTED_BYTES {
            let violation = Violation::new(path.to_string(), message);
            self.listed_bytes += violation.field.len() + violation.message.len();
            self.listed.push(violation);
        } else {
            self.more += 1;
        }
    }
    /// Adds all of `other`, their paths taken relative to `prefix`.
    pub fn add_under(&mut self, prefix: &Path, other: Violations) {
        self.more += other.more;
        for v in other.listed {
            let field = if v.field.is_empty() {
                prefix.as_str().to_owned()
            } else if prefix.as_str().is_empty() || v.field.starts_with('[') {
                format!("{prefix}{}", v.field)
            } else {
                format!("{prefix}.{}", v.field)
            };
            self.add(field, v.message);
        }
    }
    /// Adds all of `other` as they are.
    pub fn extend(&mut self, other: impl IntoIterator<Item = Violation>) {
        for v in other {
            self.add(v.field, v.message);
        }
    }
    /// None found.
    pub fn is_empty(&self) -> bool {
        self.listed.is_empty()
    }
    /// What was found, without the note on those that are not listed.
    pub fn as_slice(&self) -> &[Violation] {
        &self.listed
    }
    /// What was found.
    pub fn into_vec(mut self) -> Vec<Violation> {
        if self.more > 0 {
            self.listed.push(Violation::new(
                "",
                format!("{} more violations are not listed", self.more),
            ));
        }
        self.listed
    }
}

impl IntoIterator for Violations {
    type Item = Violation;
    type IntoIter = std::vec::IntoIter<Violation>;
    fn into_iter(self) -> Self::IntoIter {
        self.into_vec().into_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths() {
        let p = Path::root()
            .field("networking")
            .field("inbound")
            .index(0)
            .field("tags")
            .key("kuma.io/service");
        assert_eq!(
            p.as_str(),
            r#"networking.inbound[0].tags["kuma.io/service"]"#
        );
        let mut inner = Violations::new();
        inner.add(Path::root().index(1).field("a"), "x");
        inner.add("b", "y");
        inner.add("", "z");
        let mut all = Violations::new();
        all.add_under(&Path::of("top"), inner);
        let fields: Vec<_> = all.as_slice().iter().map(|v| v.field.as_str()).collect();
        assert_eq!(fields, ["top[1].a", "top.b", "top"]);
    }

    #[test]
    fn a_long_value_is_not_repeated_for_each_fault() {
        let long = "x".repeat(MAX_LISTED_BYTES);
        let mut all = Violations::new();

        (0..100).for_each(|index| all.add(Path::root().index(index), &long));

        assert_eq!(all.as_slice().len(), 1);
    }

    #[test]
    fn bounded() {
        let mut all = Violations::new();
        for i in 0..MAX_VIOLATIONS + 5 {
            all.add(Path::root().index(i), "x");
        }
        let mut outer = Violations::new();
        outer.add("y", "z");
        outer.add_under(&Path::of("a"), all);
        let list = outer.into_vec();
        assert_eq!(list.len(), MAX_VIOLATIONS + 1);
        assert_eq!(
            list.last().map(|v| v.message.as_str()),
            Some("6 more violations are not listed")
        );
    }
}
