//! Envoy's rules for headers, regular expressions and bandwidths. Each error completes a sentence
//! that begins with the name of the field.

use super::format;
use crate::go_regex;
use std::borrow::Cow;

/// The most headers that one route or health check may add.
pub const MAX_HEADERS: usize = 1000;
/// The longest name or value of such a header.
const MAX_HEADER_BYTES: usize = 16_384;

/// Why Envoy would reject a value. The message follows the path of the field.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ValueError {
    #[error("must not contain a line break or a NUL character")]
    LineBreak,
    #[error("must be a host name such as \"www.example.com\" or \"*.example.com\"")]
    NotADomain,
    #[error("must not be empty")]
    Empty,
    #[error(
        "must not be \"host\" or begin with a colon: Envoy does not modify these headers (a \
         URLRewrite filter changes the host)"
    )]
    ReservedHeader,
    #[error("must have at most {MAX_HEADER_BYTES} bytes")]
    HeaderTooLong,
    #[error("has a regular expression that Envoy (RE2) rejects: {detail:.200}")]
    InvalidRegex { detail: String },
    #[error("has a regular expression that is too large")]
    RegexTooLarge,
    #[error("has a command with arguments or a length that Envoy does not accept: {command:.100}")]
    MisusedCommand { command: String },
    #[error("must not contain a control character")]
    ControlCharacter,
    #[error("must be a URL with a scheme and a host")]
    NotAUrl,
    #[error("{0}")]
    Requirement(&'static str),
}

/// Text that may stand in a header.
pub(super) fn one_line(text: &str) -> Result<(), ValueError> {
    if text.contains(['\0', '\r', '\n']) {
        Err(ValueError::LineBreak)
    } else {
        Ok(())
    }
}

/// Whether a header holds the host of a request. A gateway turns setting it into a rewrite of the
/// host.
pub fn is_host_header(name: &str) -> bool {
    name == ":authority" || name.eq_ignore_ascii_case("host")
}

/// Checks a host name of a gateway's route. It may begin or end with `*`.
///
/// # Errors
/// It cannot be the domain of a virtual host.
pub fn domain(name: &str) -> Result<(), ValueError> {
    let rest = name
        .strip_prefix('*')
        .or_else(|| name.strip_suffix('*'))
        .unwrap_or(name);
    let is_name = (1..=253).contains(&rest.len())
        && rest
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"-_.:[]".contains(&b));
    if name == "*" || is_name {
        Ok(())
    } else {
        Err(ValueError::NotADomain)
    }
}

/// Checks the name of a header that is removed.
///
/// # Errors
/// Envoy does not remove such a header.
pub fn removable_header(name: &str) -> Result<(), ValueError> {
    if name.is_empty() {
        return Err(ValueError::Empty);
    }
    if name.starts_with(':') || name.eq_ignore_ascii_case("host") {
        return Err(ValueError::ReservedHeader);
    }
    one_line(name)
}

/// Checks the name of a header that is set or added.
///
/// # Errors
/// Envoy does not add such a header.
pub fn header_name(name: &str) -> Result<(), ValueError> {
    if name.len() > MAX_HEADER_BYTES {
        return Err(ValueError::HeaderTooLong);
    }
    removable_header(name)
}

/// The value of a header as Envoy has to get it, see [`format::escape`].
///
/// # Errors
/// Envoy does not add such a value.
pub fn header_value(value: &str) -> Result<Cow<'_, str>, ValueError> {
    one_line(value)?;
    Some(format::escape(value))
        .filter(|value| value.len() <= MAX_HEADER_BYTES)
        .ok_or(ValueError::HeaderTooLong)
}

/// Checks an expression for RE2, which has the syntax of Go's `regexp` but for `\C` and the names
/// of Unicode classes.
///
/// # Errors
/// RE2 does not compile it, or it is larger than this control plane allows.
pub fn regex(pattern: &str) -> Result<(), ValueError> {
    let invalid = |why: &str| ValueError::InvalidRegex {
        detail: why.to_owned(),
    };
    if pattern.is_empty() {
        return Err(invalid("it is empty"));
    }
    let mut for_go = String::with_capacity(pattern.len());
    let mut rest = pattern;
    while let Some((before, after)) = rest.split_once('\\') {
        let length = match after.chars().next() {
            Some('Q') => after.find(r"\E").map_or(after.len(), |end| end + 2),
            next => next.map_or(0, char::len_utf8),
        };
        let (escape, after) = after.split_at(length);
        if matches!(escape, "p" | "P") && !is_unicode_class(after) {
            return Err(invalid("it names an unknown Unicode class"));
        }
        for_go.extend(if escape == "C" {
            [before, ".", ""]
        } else {
            [before, "\\", escape]
        });
        rest = after;
    }
    for_go.push_str(rest);
    go_regex::translate(&for_go).map(drop).map_err(|error| {
        if error.exceeds_limit() {
            ValueError::RegexTooLarge
        } else {
            invalid(&error.detail())
        }
    })
}

/// [`regex`] without the limits of size, which are stricter than Envoy's: a stored expression
/// beyond them may well work.
///
/// # Errors
/// RE2 does not compile it.
pub fn regex_syntax(pattern: &str) -> Result<(), ValueError> {
    match regex(pattern) {
        Err(ValueError::RegexTooLarge) => Ok(()),
        other => other,
    }
}

/// What follows `\p`. RE2 knows the short names of categories and the names of scripts, and only as
/// Unicode spells them.
fn is_unicode_class(text: &str) -> bool {
    let name = match text.strip_prefix('{') {
        Some(rest) => rest
            .split_once('}')
            .map_or("", |(name, _)| name.trim_start_matches('^')),
        None => text.get(..1).unwrap_or_default(),
    };
    let is_word = |word: &str| {
        word.starts_with(|c: char| c.is_ascii_uppercase())
            && word.bytes().skip(1).all(|b| b.is_ascii_lowercase())
    };
    let is_script = || regex_syntax::parse(&format!(r"\p{{sc={name}}}")).is_ok();
    name == "SignWriting"
        || name.len() < 64
            && name.split('_').all(is_word)
            && name != "Cn"
            && (name.len() <= 2 || name == "Any" || is_script())
}

/// A bandwidth such as `50kbps`, `8 mbps` or `1.5 Gbps`, in kbps. `None` when it is not one, or is
/// less than the 1 kbps that Envoy needs.
pub fn kbps(text: &str) -> Option<u64> {
    let text = text.trim();
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.')?);
    let (_, factor) = [("kbps", 1e0), ("mbps", 1e3), ("gbps", 1e6)]
        .into_iter()
        .find(|(name, _)| unit.trim_start().eq_ignore_ascii_case(name))?;
    let kbps = (number.parse::<f64>().ok()? * factor).round();
    (1.0..1e15).contains(&kbps).then_some(kbps as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expressions_follow_re2() {
        for good in [
            r"/a/.*",
            r"\C+",
            r"\\C",
            r"\pL\p{Lu}\P{^Greek}\p{Old_Italic}\p{Any}",
            r"\Q\p{x}\E",
            r"(?P<n>a)(?i)b",
        ] {
            assert_eq!(regex(good), Ok(()), "{good}");
        }
        for bad in [
            "",
            "*.png",
            "(?!a)",
            r"(a)\1",
            "a{1001}",
            "[a",
            "a\\",
            r"\p{Letter}",
            r"\p{greek}",
            r"\pl",
            r"\p{Cn}",
            r"\pé",
        ] {
            assert!(
                regex(bad).is_err_and(|why| why != ValueError::RegexTooLarge),
                "{bad}"
            );
        }
    }

    #[test]
    fn bandwidths_may_have_a_space_a_fraction_and_any_case() {
        assert_eq!(
            ["50kbps", "8 mbps", "5 Mbps", "1.5gbps"].map(kbps),
            [Some(50), Some(8000), Some(5000), Some(1_500_000)]
        );
        assert_eq!(
            [
                "kbps",
                "0 kbps",
                "8",
                "-1 kbps",
                "1.2.3 mbps",
                "8 mbps or so"
            ]
            .map(kbps),
            [None; 6]
        );
    }
}
