//! The functions `regex.*`, with the syntax and the meaning of Go's `regexp`.

use super::{
    args::{Args, Defined, Outcome, Stop, array, require, succeeds},
    patterns::{self, SEARCH_BYTES},
};
use ikada_go_compat::regex::{SIZE_LIMIT, translate_with_size};
use regex::{Captures, Regex, RegexBuilder};
use std::rc::Rc;

const TOO_LARGE: Stop = Stop::Unsupported("has a pattern that is too large or too deep");

pub(super) fn translate(pattern: &str) -> Outcome<(String, usize)> {
    translate_with_size(pattern).map_err(|error| match error.exceeds_limit() {
        true => TOO_LARGE,
        false => Stop::Undefined,
    })
}

pub(super) fn compile(pattern: &str) -> Outcome<Rc<Regex>> {
    patterns::get(pattern, || {
        let (translation, program_bytes) = translate(pattern)?;
        let compiled = RegexBuilder::new(&translation)
            .size_limit(SIZE_LIMIT)
            .dfa_size_limit(SEARCH_BYTES)
            .build();
        Ok((compiled.map_err(|_| TOO_LARGE)?, program_bytes))
    })
}

/// In OPA, each call with an invalid pattern is undefined. No author wants that of a literal.
pub(super) fn reject_invalid<T>(compiled: Outcome<T>) -> Outcome<()> {
    match compiled {
        Err(Stop::Undefined) => Err(Stop::Unsupported("has a pattern that is not valid")),
        other => other.map(drop),
    }
}

pub(super) fn check(args: Args<'_>) -> Outcome<()> {
    reject_invalid(translate(args.text(0)?))
}

pub(super) fn check_replace(args: Args<'_>) -> Outcome<()> {
    reject_invalid(translate(args.text(1)?))
}

pub(super) fn is_valid(args: Args<'_>) -> Outcome {
    succeeds(args.text(0).and_then(translate))
}

pub(super) fn is_match(args: Args<'_>) -> Outcome {
    let text = args.text(1)?;
    Ok(compile(args.text(0)?)?.find(text).is_some().into())
}

/// An empty match at either end adds no empty part.
pub(super) fn split(args: Args<'_>) -> Outcome {
    let pattern = args.text(0)?;
    let text = args.text(1)?;
    let regex = compile(pattern)?;
    if text.is_empty() && !pattern.is_empty() {
        return Ok(array([""]));
    }
    let mut parts = Vec::new();
    let mut last = 0..0;
    for found in regex.find_iter(text) {
        if found.end() > 0 {
            parts.push(&text[last.end..found.start()]);
        }
        last = found.range();
    }
    if last.start < text.len() {
        parts.push(&text[last.end..]);
    }
    Ok(array(parts))
}

/// A negative number means all matches.
fn most(args: Args<'_>) -> Outcome<usize> {
    Ok(usize::try_from(args.integer(2)?).unwrap_or(usize::MAX))
}

pub(super) fn find(args: Args<'_>) -> Outcome {
    let regex = compile(args.text(0)?)?;
    let found = regex.find_iter(args.text(1)?).take(most(args)?);
    Ok(array(found.map(|found| found.as_str())))
}

/// Returns for each group of a valid pattern its name, or an empty string. The translation has no
/// names, and may drop a group that is repeated zero times.
fn group_names(pattern: &str) -> Vec<&str> {
    let mut names = vec![""];
    let mut rest = pattern;
    // The length of the rest at the first member of the open class, where `]` is a member.
    let mut class = None;
    loop {
        let is_first_member = class == Some(rest.len());
        let mut chars = rest.chars();
        let Some(c) = chars.next() else {
            return names;
        };
        rest = chars.as_str();
        match (c, class) {
            ('\\', _) if chars.next() == Some('Q') => {
                rest = rest.split_once(r"\E").map_or("", |(_, after)| after);
            }
            ('\\', _) => rest = chars.as_str(),
            ('[', None) => {
                rest = rest.strip_prefix('^').unwrap_or(rest);
                class = Some(rest.len());
            }
            ('[', Some(_)) => {
                let name = rest.strip_prefix(':').and_then(|it| it.split_once(":]"));
                rest = name.map_or(rest, |(_, after)| after);
            }
            (']', Some(_)) if !is_first_member => class = None,
            ('(', None) => match rest.strip_prefix("?P<").or(rest.strip_prefix("?<")) {
                Some(named) => names.extend(named.split('>').next()),
                None if rest.starts_with('?') => {}
                None => names.push(""),
            },
            _ => {}
        }
    }
}

fn group<'a>(captures: &Captures<'a>, number: usize) -> Option<&'a str> {
    captures.get(number).map(|found| found.as_str())
}

pub(super) fn find_groups(args: Args<'_>) -> Outcome {
    let regex = compile(args.text(0)?)?;
    let count = group_names(args.text(0)?).len();
    let groups = |captures| array((0..count).map(|at| group(&captures, at).unwrap_or_default()));
    let found = regex.captures_iter(args.text(1)?).take(most(args)?);
    Ok(array(found.map(groups)))
}

/// Reads the `name` or `{name}` after a `$`, and returns it with the rest.
fn reference(template: &str) -> Option<(&str, &str)> {
    let braced = template.strip_prefix('{');
    let start = braced.unwrap_or(template);
    let end = start.find(|c: char| !super::unicode::is_in_name(c));
    let (name, rest) = start.split_at(end.unwrap_or(start.len()));
    let rest = match braced {
        Some(_) => rest.strip_prefix('}')?,
        None => rest,
    };
    (!name.is_empty()).then_some((name, rest))
}

/// Fills the references of a replacement. An unknown group is empty.
fn expand(mut template: &str, captures: &Captures<'_>, names: &[&str]) -> String {
    let mut filled = String::new();
    while let Some((before, after)) = template.split_once('$') {
        filled += before;
        let Some((name, rest)) = reference(after) else {
            filled.push('$');
            template = after.strip_prefix('$').unwrap_or(after);
            continue;
        };
        let number = name.parse().ok();
        let found = match number.filter(|_| name == "0" || !name.starts_with('0')) {
            Some(number) => group(captures, number),
            None => (0..names.len())
                .filter(|at| names[*at] == name)
                .find_map(|at| group(captures, at)),
        };
        filled += found.unwrap_or_default();
        template = rest;
    }
    filled + template
}

pub(super) fn replace(args: Args<'_>) -> Outcome {
    let text = args.text(0)?;
    let template = args.text(2)?;
    let regex = compile(args.text(1)?)?;
    let names = group_names(args.text(1)?);
    let replaced = regex.replace_all(text, |found: &Captures<'_>| expand(template, found, &names));
    Ok(replaced.into_owned().into())
}

/// Turns a text with patterns between delimiters into one pattern.
fn template_pattern(template: &str, open: char, close: char) -> Outcome<String> {
    let mut pattern = String::from('^');
    let mut depth: usize = 0;
    let mut start = 0;
    for (at, c) in template.char_indices() {
        if c == open {
            start = if depth == 0 { at + 1 } else { start };
            depth += 1;
        } else if c == close {
            depth = depth.checked_sub(1).defined()?;
            if depth == 0 {
                let inner = &template[start..at];
                translate(&format!("^{inner}$"))?;
                pattern += &format!("({inner})");
            }
        } else if depth == 0 {
            pattern += &literal(c);
        }
    }
    require(depth == 0)?;
    Ok(pattern + "$")
}

/// Writes a character so that it stands for itself, in a class too.
pub(super) fn literal(c: char) -> String {
    if c.is_ascii_punctuation() {
        format!("\\{c}")
    } else {
        c.to_string()
    }
}

fn compile_template(args: Args<'_>) -> Outcome<Outcome<Rc<Regex>>> {
    let delimiter = |at| match args.text(at)?.as_bytes() {
        [byte] => Ok(char::from(*byte)),
        _ => Err(Stop::Undefined),
    };
    let pattern = template_pattern(args.text(0)?, delimiter(2)?, delimiter(3)?);
    Ok(pattern.and_then(|pattern| compile(&pattern)))
}

pub(super) fn check_template(args: Args<'_>) -> Outcome<()> {
    reject_invalid(compile_template(args)?)
}

pub(super) fn template_match(args: Args<'_>) -> Outcome {
    let text = args.text(1)?;
    Ok(compile_template(args)??.find(text).is_some().into())
}
