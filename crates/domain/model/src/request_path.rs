//! The normal form of HTTP paths, which the paths of permissions share with the requests that Envoy
//! compares them with.

/// One element of a path template.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// This byte, whether it is percent-encoded or not.
    Byte(u8),
    /// `{name}` or `{*}`: one or more characters within a segment.
    Placeholder,
    /// `{**}`: any characters, including slashes.
    Rest,
}

/// Whether Envoy decodes this byte where a request has it percent-encoded.
pub fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-._~".contains(&byte)
}

/// The byte whose percent-encoding `text` begins with.
fn escaped(text: &[u8]) -> Option<u8> {
    let [b'%', high, low, ..] = text else {
        return None;
    };
    u8::try_from(char::from(*high).to_digit(16)? * 16 + char::from(*low).to_digit(16)?).ok()
}

/// Decodes unreserved bytes and escaped slashes. Encodes the bytes that are not printable ASCII.
fn recode(path: &str) -> String {
    let mut out = String::with_capacity(path.len());
    let mut rest = path.as_bytes();
    while let Some(&first) = rest.first() {
        let decoded = escaped(rest).filter(|byte| is_unreserved(*byte) || b"/\\".contains(byte));
        match decoded.unwrap_or(first) {
            b'\\' => out.push('/'),
            byte if byte.is_ascii_graphic() => out.push(char::from(byte)),
            byte => out.push_str(&format!("%{byte:02X}")),
        }
        rest = &rest[if decoded.is_some() { 3 } else { 1 }..];
    }
    out
}

/// A segment without its `;` parameters.
fn name(segment: &str) -> &str {
    segment.split_once(';').map_or(segment, |(name, _)| name)
}

fn resolve_dots(path: &str) -> String {
    let mut kept: Vec<&str> = Vec::new();
    let mut segments = path.strip_prefix('/').unwrap_or(path).split('/').peekable();
    while let Some(segment) = segments.next() {
        if name(segment) == ".." {
            kept.pop();
        }
        if !matches!(name(segment), "." | "..") {
            kept.push(segment);
        } else if segments.peek().is_none() {
            kept.push("");
        }
    }
    format!("/{}", kept.join("/"))
}

/// A path without a query, as Envoy's normalization leaves it: unreserved bytes and slashes are
/// decoded, `.` and `..` are resolved, and adjacent slashes are merged.
fn normalize(path: &str) -> String {
    let mut bytes = resolve_dots(&recode(path)).into_bytes();
    bytes.dedup_by(|next, previous| *next == b'/' && *previous == b'/');
    bytes.into_iter().map(char::from).collect()
}

/// The placeholder that `text` begins with, and its length.
fn placeholder(text: &[u8]) -> Option<(Part, usize)> {
    let rest = text.strip_prefix(b"{")?;
    let length = rest
        .iter()
        .position(|byte| !byte.is_ascii_alphanumeric() && !b"_-*".contains(byte))
        .filter(|end| rest[*end] == b'}')?;
    let part = match &rest[..length] {
        b"**" => Part::Rest,
        name if name == b"*" || (!name.is_empty() && !name.contains(&b'*')) => Part::Placeholder,
        _ => return None,
    };
    Some((part, length + 2))
}

/// The parts of a text, each with the bytes that spell it.
fn scan(text: &str) -> impl Iterator<Item = (Part, &[u8])> {
    let mut rest = text.as_bytes();
    std::iter::from_fn(move || {
        let plain = (Part::Byte(*rest.first()?), 1);
        let (part, length) = placeholder(rest)
            .or_else(|| escaped(rest).map(|byte| (Part::Byte(byte), 3)))
            .unwrap_or(plain);
        let (spelling, after) = rest.split_at(length);
        rest = after;
        Some((part, spelling))
    })
}

/// The path of a permission in normal form. It reads any stored value: whatever is neither an
/// escape nor a placeholder stands for itself.
pub fn template(value: &str) -> Vec<Part> {
    scan(&normalize(value)).map(|(part, _)| part).collect()
}

/// Whether the path of a permission is in normal form and has no placeholder, so that a request's
/// path can be equal to it.
pub fn is_literal(value: &str) -> bool {
    normalize(value) == value && scan(value).all(|(part, _)| matches!(part, Part::Byte(_)))
}

/// Why the path of a permission would not match the requests that its author means.
pub fn mistake(value: &str) -> Option<&'static str> {
    let of_part = |(part, spelling): (Part, &[u8])| match (part, spelling) {
        (Part::Byte(b';'), _) => {
            Some("must have no ';' parameter; a deny of the path without it covers every parameter")
        }
        (Part::Byte(0), _) => Some("must not contain %00, which Envoy rejects in every request"),
        (_, b"%") => Some(
            "must have two hexadecimal digits after each '%'; write %25 for the character itself",
        ),
        (_, b"{" | b"}") => Some("must use braces only for the placeholders {name}, {*} and {**}"),
        (_, b"[" | b"]" | b"<" | b">" | b"^" | b"|") => Some(
            "is not a regular expression; write {name} for a variable part, and percent-encode a \
             literal [, ], <, >, ^ or |",
        ),
        _ => None,
    };
    let has_dots = || {
        recode(value)
            .split('/')
            .any(|segment| matches!(segment, "." | ".."))
    };
    scan(value).find_map(of_part).or_else(|| {
        has_dots().then_some("must have no '.' or '..' segment, not even a percent-encoded one")
    })
}

/// A segment that is compared literally, although it looks like a route parameter or a regular
/// expression.
pub fn doubtful_segment(value: &str) -> Option<&str> {
    value.split('/').find(|segment| {
        segment.starts_with(':') || segment.ends_with('$') || segment.contains(".+")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_normalized_as_envoy_does_it() {
        for (path, normal) in [
            ("/%61%2eb%7E", "/a.b~"),
            ("/a/%2e%2e/b/.", "/b/"),
            ("/../a/..;x/b;y", "/b;y"),
            ("/a//../b", "/a/b"),
            ("//a%2Fb%5cc\\d", "/a/b/c/d"),
            ("/a/..%2fb", "/b"),
            ("/é%3a%zz%", "/%C3%A9%3a%zz%"),
            ("", "/"),
        ] {
            assert_eq!(normalize(path), normal, "{path}");
        }
    }

    #[test]
    fn equal_paths_have_one_template() {
        for (one, other) in [
            ("/%7eb%c3%bc", "/~b%C3%BC"),
            ("/a%40b", "/a@b"),
            ("/a%2F%2fb", "/a/b"),
            ("/{id}.png", "/{*}.png"),
            ("/{", "/%7B"),
        ] {
            assert_eq!(template(one), template(other), "{one}");
        }
        assert_eq!(
            template("/{a}{**}"),
            [Part::Byte(b'/'), Part::Placeholder, Part::Rest]
        );
        assert!(!is_literal("/a/{b-c}") && !is_literal("/%7E") && is_literal("/%7Ba%7D/"));
    }

    #[test]
    fn paths_that_cannot_work_are_mistakes() {
        for value in [
            "/a;v=1",
            "/a%3bb",
            "/100%",
            "/%00",
            "/{id",
            "/{}",
            "/{id:int}",
            "/{a*}",
            "/<id>",
            "/[0-9]",
            "/(a|b)",
            "/a/%2e%2E",
            "/a%2F../b",
        ] {
            assert!(mistake(value).is_some(), "{value}");
        }
        for value in [
            "/",
            "/a%2Fb",
            "/%7Bid%7D",
            "/{id}:undo/{**}",
            "/100%25",
            "/.well-known/a..b",
            "/Products(1)/$count",
        ] {
            assert_eq!(
                (mistake(value), doubtful_segment(value)),
                (None, None),
                "{value}"
            );
        }
        assert_eq!(doubtful_segment("/teams/:team/keys"), Some(":team"));
    }
}
