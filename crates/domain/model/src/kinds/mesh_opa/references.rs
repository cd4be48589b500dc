//! Finds the packages that a module uses, without compiling it.
//!
//! This only chooses the libraries of a program. A reference that it misses is undefined there, so
//! no Secret depends on it.

use super::package_of;

/// A place below `data`.
type Path<'t> = Vec<&'t str>;

/// The package of a module, and the places that it names.
pub(super) struct References<'t> {
    pub(super) package: Path<'t>,
    used: Vec<Path<'t>>,
}

fn is_name(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

/// Splits a text behind the name at its start.
fn name(text: &str) -> (&str, &str) {
    text.split_at(text.find(|c| !is_name(c)).unwrap_or(text.len()))
}

/// Reads the steps `.a` and `["b"]` at the start of a text, and returns the rest too.
fn steps(mut text: &str) -> (Path<'_>, &str) {
    let mut path = Vec::new();
    loop {
        let step = match text.strip_prefix("[\"") {
            Some(rest) => rest
                .split_once('"')
                .and_then(|(step, rest)| Some((step, rest.strip_prefix(']')?))),
            None => text.strip_prefix('.').map(name),
        };
        let Some((step, rest)) = step else {
            return (path, text);
        };
        path.push(step);
        text = rest;
    }
}

/// Skips a string whose opening quote has been read.
fn after_string(text: &str) -> &str {
    let mut chars = text.chars();
    while let Some(c) = chars.next().filter(|c| *c != '"') {
        if c == '\\' {
            chars.next();
        }
    }
    chars.as_str()
}

fn after(end: char, text: &str) -> &str {
    text.split_once(end).map_or("", |(_, rest)| rest)
}

impl<'t> References<'t> {
    pub(super) fn of(module: &'t str) -> Self {
        let (first, further) = name(package_of(module).unwrap_or_default());
        let mut package = vec![first];
        package.extend(steps(further).0);
        let mut used = Vec::new();
        let mut text = module;
        while let Some(c) = text.chars().next() {
            let rest = &text[c.len_utf8()..];
            text = match c {
                '#' => after('\n', rest),
                '`' => after('`', rest),
                '"' => after_string(rest),
                '.' => name(rest).1,
                _ if is_name(c) => {
                    let (root, rest) = name(text);
                    let (path, rest) = steps(rest);
                    if root == "data" && !path.is_empty() {
                        used.push(path);
                    }
                    rest
                }
                _ => rest,
            };
        }
        References { package, used }
    }

    /// Whether this module names a place in or above the package of another.
    pub(super) fn uses(&self, other: &Self) -> bool {
        self.used
            .iter()
            .any(|path| path.starts_with(&other.package) || other.package.starts_with(path))
    }
}
