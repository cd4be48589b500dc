//! Go's view of Unicode: version 15.0, with one character for one in case mappings.

use regex_syntax::hir::{Class, ClassUnicode, HirKind};
use std::sync::LazyLock;

static ASSIGNED: LazyLock<ClassUnicode> = LazyLock::new(|| class(r"\p{Age=15.0}"));
static PRINTABLE: LazyLock<ClassUnicode> =
    LazyLock::new(|| class(r"[[ \pL\pM\pN\pP\pS]&&\p{Age=15.0}]"));
static IN_NAME: LazyLock<ClassUnicode> = LazyLock::new(|| class(r"[[_\pL\p{Nd}]&&\p{Age=15.0}]"));

fn class(pattern: &str) -> ClassUnicode {
    match regex_syntax::parse(pattern).map(|parsed| parsed.into_kind()) {
        Ok(HirKind::Class(Class::Unicode(class))) => class,
        _ => ClassUnicode::empty(),
    }
}

fn contains(class: &ClassUnicode, c: char) -> bool {
    let ranges = class.ranges();
    let at = ranges.partition_point(|range| range.end() < c);
    ranges.get(at).is_some_and(|range| range.start() <= c)
}

/// Whether a character is a letter, a digit or an underscore.
pub(super) fn is_in_name(c: char) -> bool {
    contains(&IN_NAME, c)
}

/// Returns the mapping of a character if it is a single one that Go knows.
fn mapped(c: char, mut mapping: impl ExactSizeIterator<Item = char>) -> char {
    let is_single = mapping.len() == 1;
    let is_known = |c: char| c.is_ascii() || contains(&ASSIGNED, c);
    let fits = |other: &char| is_single && is_known(c) && is_known(*other);
    mapping.next().filter(fits).unwrap_or(c)
}

pub(super) fn lower(text: &str) -> String {
    let lower = |c: char| match c {
        'İ' => 'i',
        _ => mapped(c, c.to_lowercase()),
    };
    text.chars().map(lower).collect()
}

pub(super) fn upper(text: &str) -> String {
    let later = |c: char, distance: u32| char::from_u32(u32::from(c) + distance).unwrap_or(c);
    let upper = |c: char| match c {
        // Rust maps the Greek letters with an iota below to two letters.
        'ᾀ'..='ᾇ' | 'ᾐ'..='ᾗ' | 'ᾠ'..='ᾧ' => later(c, 8),
        'ᾳ' | 'ῃ' | 'ῳ' => later(c, 9),
        _ => mapped(c, c.to_uppercase()),
    };
    text.chars().map(upper).collect()
}

/// Go's `strconv.Quote`.
pub(super) fn quote(text: &str) -> String {
    let mut quoted = String::from('"');
    for c in text.chars() {
        match u32::from(c) {
            ..0x80 => {
                let alone = ikada_go_compat::quote(c.encode_utf8(&mut [0; 4]));
                quoted += &alone[1..alone.len() - 1];
            }
            _ if contains(&PRINTABLE, c) => quoted.push(c),
            code @ ..0x1_0000 => quoted += &format!("\\u{code:04x}"),
            code => quoted += &format!("\\U{code:08x}"),
        }
    }
    quoted + "\""
}
