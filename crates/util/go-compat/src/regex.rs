//! Regular expressions in the syntax of Go's `regexp`, rewritten for the `regex` crate.

use regex_syntax::ast::{ClassAsciiKind, parse::Parser};
use std::{
    collections::BTreeSet,
    sync::{Mutex, PoisonError},
};

/// The `size_limit` with which every translation compiles. Go allows 128 MiB; here every sidecar
/// keeps a program for each pattern.
pub const SIZE_LIMIT: usize = 10 << 20;
/// The highest count of a repetition, and of nested ones multiplied.
const MAX_COUNT: usize = 1000;

// Upper bounds of the bytes that the parts of a pattern take once compiled.
const STEP: usize = 128;
const WIDE_RANGE: usize = 2 << 10;
const UNICODE_CLASS: usize = 64 << 10;

/// A class without members.
const NOTHING: &str = r"[^\x00-\x{10FFFF}]";
const BAD_RANGE: &str = "invalid character class range";
const BAD_COUNT: &str = "invalid repeat count";
const TOO_LARGE: &str = "expression too large";
const TOO_DEEP: &str = "expression nests too deeply";

/// Why a pattern is rejected, in the words of `regexp.Compile`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("error parsing regexp: {reason}: `{fragment}`")]
pub struct RegexError {
    reason: &'static str,
    fragment: String,
}

impl RegexError {
    /// Whether the syntax is valid, and the pattern only exceeds the limit of size or depth.
    pub fn exceeds_limit(&self) -> bool {
        [TOO_LARGE, TOO_DEEP].contains(&self.reason)
    }

    /// Returns the message without Go's prefix.
    pub fn detail(&self) -> String {
        format!("{}: `{}`", self.reason, self.fragment)
    }
}

/// The pattern for the `regex` crate that matches what `pattern` matches in Go, or the error of
/// `regexp.Compile`. Groups keep their numbers and lose their names. The limits of depth and size
/// are those of the `regex` crate, which are reached before Go's.
pub fn translate(pattern: &str) -> Result<String, RegexError> {
    translate_with_size(pattern).map(|(translation, _)| translation)
}

/// As [`translate`], with an upper bound of the bytes that the pattern takes once compiled.
pub fn translate_with_size(pattern: &str) -> Result<(String, usize), RegexError> {
    let after_names = pattern
        .rfind(":]")
        .map_or(usize::MAX, |at| pattern.len() - at);
    let mut reader = Reader {
        rest: pattern,
        after_names,
        ..Reader::default()
    };
    let mut repetition = None;
    while !reader.rest.is_empty() {
        let start = reader.rest;
        if let Some((least, most)) = reader.counts()? {
            reader.repeat(least, most, start, repetition)?;
            repetition = Some(start);
        } else {
            reader.item(pattern)?;
            repetition = None;
        }
    }
    if !reader.outer.is_empty() {
        return Err(error("missing closing )", pattern));
    }
    if reader.group.total().bytes > SIZE_LIMIT {
        return Err(error(TOO_LARGE, pattern));
    }
    // Depth is all that the parser can object to.
    Parser::new()
        .parse(&reader.out)
        .map_err(|_| error(TOO_DEEP, pattern))?;
    Ok((reader.out, reader.group.total().bytes))
}

fn error(reason: &'static str, fragment: &str) -> RegexError {
    RegexError {
        reason,
        fragment: fragment.to_owned(),
    }
}

/// Flags are applied to each item as it is written: Go lets them stand between an item and its
/// repetition.
#[derive(Clone, Copy, Default)]
struct Flags {
    ignore_case: bool,
    multi_line: bool,
    dot_is_all: bool,
    lazy: bool,
}

#[derive(Clone, Copy, Default)]
struct Size {
    /// The highest product of nested counts.
    copies: usize,
    bytes: usize,
}

/// A group that is being read, or the whole pattern.
#[derive(Clone, Copy, Default)]
struct Group {
    flags: Flags,
    /// The item that a repetition would apply to.
    last: Option<Size>,
    /// All items before it.
    earlier: Size,
}

impl Group {
    fn total(&self) -> Size {
        let last = self.last.unwrap_or_default();
        Size {
            copies: self.earlier.copies.max(last.copies).max(1),
            bytes: self
                .earlier
                .bytes
                .saturating_add(last.bytes)
                .saturating_add(STEP),
        }
    }

    fn advance(&mut self, item: Option<Size>) {
        self.earlier = self.total();
        self.last = item;
    }
}

#[derive(Default)]
struct Reader<'a> {
    rest: &'a str,
    /// Length of the pattern from its last `:]` on, which saves searching for one in vain.
    after_names: usize,
    out: String,
    group: Group,
    outer: Vec<Group>,
}

impl<'a> Reader<'a> {
    fn next(&mut self) -> Option<char> {
        let mut chars = self.rest.chars();
        let next = chars.next();
        self.rest = chars.as_str();
        next
    }

    fn eat(&mut self, prefix: &str) -> bool {
        self.rest
            .strip_prefix(prefix)
            .map(|rest| self.rest = rest)
            .is_some()
    }

    /// Reads past the next `end` and gives what is before it.
    fn until(&mut self, end: &str) -> Option<&'a str> {
        let (before, rest) = self.rest.split_once(end)?;
        self.rest = rest;
        Some(before)
    }

    /// An error that quotes what was read since `start` was the rest.
    fn fail<T>(&self, reason: &'static str, start: &str) -> Result<T, RegexError> {
        Err(error(
            reason,
            start.strip_suffix(self.rest).unwrap_or(start),
        ))
    }

    /// The least and the most of a repetition, if one is next.
    fn counts(&mut self) -> Result<Option<(usize, Option<usize>)>, RegexError> {
        let start = self.rest;
        let counts = match self.next() {
            Some('*') => Some((0, None)),
            Some('+') => Some((1, None)),
            Some('?') => Some((0, Some(1))),
            Some('{') => self.braces(),
            _ => None,
        };
        match counts {
            Some((least, most)) if !(least..=MAX_COUNT).contains(&most.unwrap_or(least)) => {
                return self.fail(BAD_COUNT, start);
            }
            Some(_) => {}
            None => self.rest = start,
        }
        Ok(counts)
    }

    fn braces(&mut self) -> Option<(usize, Option<usize>)> {
        let least = self.number()?;
        if self.eat(",}") {
            return Some((least, None));
        }
        let most = if self.eat(",") { self.number()? } else { least };
        self.eat("}").then_some((least, Some(most)))
    }

    /// Digits without a leading zero.
    fn number(&mut self) -> Option<usize> {
        let (digits, rest) = self
            .rest
            .split_at_checked(self.rest.bytes().take_while(u8::is_ascii_digit).count())?;
        self.rest = rest;
        (digits == "0" || digits.starts_with(|c| c != '0'))
            .then(|| digits.parse().unwrap_or(usize::MAX))
    }

    /// Repeats the last item. `previous` is where a repetition starts that ends right at `start`.
    fn repeat(
        &mut self,
        least: usize,
        most: Option<usize>,
        start: &str,
        previous: Option<&str>,
    ) -> Result<(), RegexError> {
        let lazy = self.eat("?") != self.group.flags.lazy;
        if let Some(previous) = previous {
            return self.fail("invalid nested repetition operator", previous);
        }
        let Some(item) = self.group.last else {
            return self.fail("missing argument to repetition operator", start);
        };
        let times = most.unwrap_or(least).max(1);
        let copies = if most == Some(0) {
            1
        } else {
            item.copies * times
        };
        if copies > MAX_COUNT {
            return self.fail(BAD_COUNT, start);
        }
        self.group.last = Some(Size {
            copies,
            bytes: item.bytes.saturating_add(STEP).saturating_mul(times),
        });
        let most = most.map(|most| most.to_string()).unwrap_or_default();
        self.out += &format!("{{{least},{most}}}{}", if lazy { "?" } else { "" });
        Ok(())
    }

    /// Anything but a repetition.
    fn item(&mut self, pattern: &str) -> Result<(), RegexError> {
        let start = self.rest;
        let flags = self.group.flags;
        let mut members = String::new();
        if let Some(bytes) = self.named_class(&mut members)? {
            self.write(&members, bytes, true);
        } else if self.eat("(") {
            self.open(start)?;
        } else if self.eat(")") {
            let inner = self.group.total();
            self.group = self
                .outer
                .pop()
                .ok_or_else(|| error("unexpected )", pattern))?;
            self.group.advance(Some(inner));
            self.out.push(')');
        } else if self.eat("|") {
            self.group.advance(None);
            self.out.push('|');
        } else if self.eat("[") {
            self.class(start)?;
        } else if self.eat(".") {
            self.write(
                if flags.dot_is_all { "(?s:.)" } else { "." },
                WIDE_RANGE,
                false,
            );
        } else if self.eat(r"\Q") {
            let quoted = self
                .until(r"\E")
                .unwrap_or_else(|| std::mem::take(&mut self.rest));
            quoted.chars().for_each(|c| self.literal(c.into()));
        } else {
            let (begin, end) = if flags.multi_line {
                ("(?m:^)", "(?m:$)")
            } else {
                ("^", "$")
            };
            let places = [
                ("^", begin),
                ("$", end),
                (r"\A", "^"),
                (r"\z", "$"),
                (r"\b", r"(?-u:\b)"),
                (r"\B", r"(?-u:\B)"),
            ];
            if let Some((_, place)) = places.into_iter().find(|(go, _)| self.eat(go)) {
                self.write(place, 0, false);
            } else if let Some(code) = self.character()? {
                self.literal(code);
            }
        }
        Ok(())
    }

    fn write(&mut self, item: &str, bytes: usize, has_case: bool) {
        let folds = has_case && self.group.flags.ignore_case;
        self.out.extend(if folds {
            ["(?i:", item, ")"]
        } else {
            ["", item, ""]
        });
        self.group.advance(Some(Size {
            copies: 1,
            bytes: bytes.saturating_add(if folds { 4 * STEP } else { 0 }),
        }));
    }

    fn literal(&mut self, code: u32) {
        self.write(
            &char::from_u32(code).map_or_else(|| NOTHING.to_owned(), escaped),
            STEP,
            true,
        );
    }

    /// What follows `(`: the start of a group, or flags for the rest of this one.
    fn open(&mut self, start: &str) -> Result<(), RegexError> {
        let mut flags = self.group.flags;
        let mut opening = "(";
        if !matches!(self.rest, "?P<" | "?<") && (self.eat("?P<") || self.eat("?<")) {
            let Some(name) = self.until(">") else {
                return Err(error("invalid named capture", start));
            };
            if name.is_empty() || !name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_') {
                return self.fail("invalid named capture", start);
            }
        } else if self.eat("?") {
            opening = "(?:";
            let mut on = true;
            let mut previous = None;
            loop {
                let next = self.next();
                match next {
                    Some('i') => flags.ignore_case = on,
                    Some('m') => flags.multi_line = on,
                    Some('s') => flags.dot_is_all = on,
                    Some('U') => flags.lazy = on,
                    Some('-') if on => on = false,
                    Some(':') if previous != Some('-') => break,
                    Some(')') if previous != Some('-') => {
                        self.group.flags = flags;
                        return Ok(());
                    }
                    _ => return self.fail("invalid or unsupported Perl syntax", start),
                }
                previous = next;
            }
        }
        self.outer.push(std::mem::replace(
            &mut self.group,
            Group {
                flags,
                ..Group::default()
            },
        ));
        self.out += opening;
        Ok(())
    }

    /// What follows `[`.
    fn class(&mut self, start: &str) -> Result<(), RegexError> {
        let (negation, mut bytes) = if self.eat("^") {
            ("^", WIDE_RANGE)
        } else {
            ("", 0)
        };
        let mut members = String::new();
        while members.is_empty() || !self.eat("]") {
            let member = match self.posix_class(&mut members)? {
                Some(bytes) => bytes,
                None => self
                    .named_class(&mut members)?
                    .map_or_else(|| self.range(&mut members, start), Ok)?,
            };
            bytes = bytes.saturating_add(member);
        }
        self.write(&format!("[{negation}{members}]"), bytes, true);
        Ok(())
    }

    /// Adds `a` or `a-z` to the class that starts at `class`, and gives its size.
    fn range(&mut self, members: &mut String, class: &str) -> Result<usize, RegexError> {
        let start = self.rest;
        let unclosed = || error("missing closing ]", class);
        let low = self.character()?.ok_or_else(unclosed)?;
        let high = if !self.rest.starts_with("-]") && self.eat("-") {
            self.character()?.ok_or_else(unclosed)?
        } else {
            low
        };
        if high < low {
            return self.fail(BAD_RANGE, start);
        }
        // Go can name surrogates, which no text has.
        match (
            char::from_u32(low).unwrap_or('\u{E000}'),
            char::from_u32(high).unwrap_or('\u{D7FF}'),
        ) {
            (low, high) if low > high => *members += NOTHING,
            (low, high) if low == high => *members += &escaped(low),
            (low, high) => *members += &format!("{}-{}", escaped(low), escaped(high)),
        }
        Ok(match high {
            ..0x80 => STEP / 2,
            _ if self.group.flags.ignore_case && low != high => UNICODE_CLASS / 4,
            _ => WIDE_RANGE,
        })
    }

    /// Adds `[:alpha:]` or the like, if that is next, and gives its size.
    fn posix_class(&mut self, members: &mut String) -> Result<Option<usize>, RegexError> {
        let start = self.rest;
        if start.len().saturating_sub(2) < self.after_names || !self.eat("[:") {
            return Ok(None);
        }
        let name = self.until(":]").unwrap_or_default();
        if ClassAsciiKind::from_name(name.strip_prefix('^').unwrap_or(name)).is_none() {
            return self.fail(BAD_RANGE, start);
        }
        *members += &format!("[:{name}:]");
        Ok(Some(if name.starts_with('^') {
            WIDE_RANGE
        } else {
            STEP
        }))
    }

    /// Adds `\d`, `\pL` or the like, if that is next, and gives its size.
    fn named_class(&mut self, members: &mut String) -> Result<Option<usize>, RegexError> {
        let start = self.rest;
        let [b'\\', letter, ..] = *start.as_bytes() else {
            return Ok(None);
        };
        let mut negated = letter.is_ascii_uppercase();
        let ascii = match letter.to_ascii_lowercase() {
            b'd' => Some("0-9"),
            b's' => Some(r"\t\n\f\r "),
            b'w' => Some("0-9A-Za-z_"),
            b'p' => None,
            _ => return Ok(None),
        };
        self.rest = start.get(2..).unwrap_or_default();
        let (class, bytes) = if let Some(ascii) = ascii {
            (ascii.to_owned(), if negated { WIDE_RANGE } else { STEP })
        } else {
            let name = if self.eat("{") {
                self.until("}")
                    .ok_or_else(|| error(BAD_RANGE, start))?
                    .to_owned()
            } else {
                self.next().into_iter().collect()
            };
            negated ^= name.starts_with('^');
            let Some(class) = unicode_class(name.strip_prefix('^').unwrap_or(&name)) else {
                return self.fail(BAD_RANGE, start);
            };
            (class, UNICODE_CLASS)
        };
        members.extend([if negated { "[^" } else { "[" }, &class, "]"]);
        Ok(Some(bytes))
    }

    /// The code of a plain or escaped character; `None` at the end.
    fn character(&mut self) -> Result<Option<u32>, RegexError> {
        let start = self.rest;
        if !self.eat(r"\") {
            return Ok(self.next().map(u32::from));
        }
        let code = match self
            .next()
            .ok_or_else(|| error("trailing backslash at end of expression", ""))?
        {
            // A single digit other than 0 would refer to a group.
            first @ '0'..='7' if first == '0' || self.octal_digit().is_some() => {
                first.to_digit(8).map(|mut code| {
                    for _ in 0..2 {
                        let Some(digit) = self.octal_digit() else {
                            break;
                        };
                        code = code * 8 + digit;
                        self.next();
                    }
                    code
                })
            }
            'x' => self.hexadecimal(),
            'a' => Some(0x07),
            't' => Some(0x09),
            'n' => Some(0x0A),
            'v' => Some(0x0B),
            'f' => Some(0x0C),
            'r' => Some(0x0D),
            sign => (sign.is_ascii() && !sign.is_ascii_alphanumeric()).then_some(sign.into()),
        };
        if code.is_none() {
            self.fail("invalid escape sequence", start)
        } else {
            Ok(code)
        }
    }

    fn octal_digit(&self) -> Option<u32> {
        self.rest.chars().next()?.to_digit(8)
    }

    /// What follows `\x`: two digits, or one or more in braces.
    fn hexadecimal(&mut self) -> Option<u32> {
        if !self.eat("{") {
            let high = self.next()?;
            let low = self.next()?;
            return Some(high.to_digit(16)? * 16 + low.to_digit(16)?);
        }
        let mut code = self.next()?.to_digit(16)?;
        while !self.eat("}") {
            code = Some(code * 16 + self.next()?.to_digit(16)?)
                .filter(|code| *code <= char::MAX.into())?;
        }
        Some(code)
    }
}

/// A character as it can stand both inside and outside of a class.
fn escaped(c: char) -> String {
    regex_syntax::escape(c.encode_utf8(&mut [0; 4]))
}

/// A general category or a script, as a member of a class.
fn unicode_class(name: &str) -> Option<String> {
    let name = name.replace([' ', '_', '-'], "").to_ascii_lowercase();
    if matches!(name.as_str(), "cs" | "surrogate") {
        return Some(NOTHING.to_owned());
    }
    // Go knows neither the prefix `Is` nor the four-letter codes of scripts.
    if name.starts_with("is") || !name.bytes().all(|b| b.is_ascii_lowercase()) {
        return None;
    }
    let is_code = name.len() == 4
        && ![
            "ahom", "cham", "kawi", "lisu", "miao", "modi", "newa", "thai", "toto",
        ]
        .contains(&name.as_str());
    let properties: &[&str] = if is_code { &["gc"] } else { &["gc", "sc"] };
    properties
        .iter()
        .map(|property| format!(r"\p{{{property}={name}}}"))
        .find(|class| exists(class))
}

/// Asking builds the class, with thousands of ranges: each of the few hundred that exist is asked
/// for once.
fn exists(class: &str) -> bool {
    static KNOWN: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let known = || KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
    if known().contains(class) {
        return true;
    }
    regex_syntax::parse(class)
        .map(|_| known().insert(class.to_owned()))
        .is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use regex::{Regex, RegexBuilder};

    fn compile(translation: &str) -> Regex {
        RegexBuilder::new(translation)
            .size_limit(SIZE_LIMIT)
            .build()
            .unwrap()
    }

    #[test]
    fn matches() {
        for (pattern, text, found) in [
            ("rq{.*}", "rq{a=1}", Some("rq{a=1}")),
            ("a{", "a{", Some("a{")),
            ("a{,2}b{01}", "a{,2}b{01}", Some("a{,2}b{01}")),
            (r"\Qa.b\E+", "axb a.bb", Some("a.bb")),
            (r"\Q(a", "(a", Some("(a")),
            ("[[a&&b~~]+", "x[&~ab", Some("[&~ab")),
            ("[+--]+", "a+,-", Some("+,-")),
            (r"[]\d-z]+", "y]1-z", Some("]1-z")),
            ("[[:^alpha:]][[:a]", "a1:", Some("1:")),
            (r"\101\0\x41\x{41}", "A\0AA", Some("A\0AA")),
            (r"\d|\w|\s", "٣é\u{b}\u{a0}", None),
            (r"\ba\b", "éaé", Some("a")),
            (r"\<a\>", "a <a>", Some("<a>")),
            ("(?P<1>a)(?<1>b)", "ab", Some("ab")),
            ("a(?i)*b", "AaaB", Some("aaB")),
            ("((?i)a|b)c", "BC Bc", Some("Bc")),
            ("(?U)a+b+?", "abb", Some("abb")),
            ("a+(?)?", "aa", Some("aa")),
            ("(?ms)^b.$", "a\nb\n\nc", Some("b\n")),
            (r"(?m)a\z", "a\n", None),
            (r"\p{greek}\P{^Lu}\pN", "αA1", Some("αA1")),
            (r"\x{D800}|\p{Cs}|[\x{D800}-\x{DFFF}]", "a", None),
            ("((a{1000}){0}){2}(b{10}){0,100}", "a", Some("")),
        ] {
            assert_eq!(
                compile(&translate(pattern).unwrap())
                    .find(text)
                    .map(|found| found.as_str()),
                found,
                "{pattern}"
            );
        }
    }

    #[test]
    fn errors() {
        for (pattern, expected) in [
            ("a{1001}", "invalid repeat count: `{1001}`"),
            ("a{2,1}", "invalid repeat count: `{2,1}`"),
            ("(a{100}|b){11}?", "invalid repeat count: `{11}?`"),
            ("a++", "invalid nested repetition operator: `++`"),
            ("a|*?", "missing argument to repetition operator: `*?`"),
            ("(?x)a", "invalid or unsupported Perl syntax: `(?x`"),
            ("(?i-)", "invalid or unsupported Perl syntax: `(?i-)`"),
            ("(?P<a.b>c)", "invalid named capture: `(?P<a.b>`"),
            ("(?<=a)b", "invalid named capture: `(?<=a)b`"),
            ("a(", "missing closing ): `a(`"),
            ("())(!(", "unexpected ): `())(!(`"),
            ("a[]", "missing closing ]: `[]`"),
            ("[z-a]", "invalid character class range: `z-a`"),
            ("[[:nope:]]", "invalid character class range: `[:nope:]`"),
            (r"\p{Nope}", r"invalid character class range: `\p{Nope}`"),
            (r"\p{Grek}", r"invalid character class range: `\p{Grek}`"),
            (
                r"\p{Alphabetic}",
                r"invalid character class range: `\p{Alphabetic}`",
            ),
            (r"\C", r"invalid escape sequence: `\C`"),
            (r"(a)\1", r"invalid escape sequence: `\1`"),
            (r"[\b]", r"invalid escape sequence: `\b`"),
            (r"\x{110000}", r"invalid escape sequence: `\x{110000`"),
            (r"a\", "trailing backslash at end of expression: ``"),
        ] {
            assert_eq!(
                translate(pattern).unwrap_err().to_string(),
                format!("error parsing regexp: {expected}")
            );
        }
    }

    #[test]
    fn limits() {
        let nested = |depth| "(".repeat(depth) + &")".repeat(depth);
        compile(&translate(&nested(100)).unwrap());
        for (pattern, reason) in [
            (nested(10_000), "expression nests too deeply"),
            (
                format!("({}){{1000}}", "a".repeat(4000)),
                "expression too large",
            ),
        ] {
            assert_eq!(translate(&pattern), Err(error(reason, &pattern)));
        }
    }

    proptest! {
        #[test]
        fn what_is_accepted_compiles(pattern in r"([ab01é\[\]{},|*+?.^$&~:()\\-]|\\[QEdWbBzx<]|\\pN|\(\?[imsU-]?[:)]|\{[0-3],?\}|\[:word:\]|\PC){0,10}") {
            match translate(&pattern).map_err(|error| error.to_string()) {
                Ok(translation) => drop(compile(&translation)),
                Err(text) => prop_assert!(text.starts_with("error parsing regexp: ") && !text.contains("too deeply"), "{text}"),
            }
        }
    }
}
