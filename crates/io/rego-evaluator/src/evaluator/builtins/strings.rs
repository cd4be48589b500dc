//! The functions of strings. Positions and lengths count characters.

use super::args::{Args, Defined, Outcome, array, text, utf8};
use crate::evaluator::value::Value;

/// Calls a function with two strings.
pub(super) fn binary<'a, T: Into<Value>>(
    args: Args<'a>,
    function: fn(&'a str, &'a str) -> T,
) -> Outcome {
    Ok(function(args.text(0)?, args.text(1)?).into())
}

pub(super) fn concat(args: Args<'_>) -> Outcome {
    Ok(args.texts(1)?.join(args.text(0)?).into())
}

/// Returns the position of each occurrence, also of those that overlap.
fn positions<'a>(args: Args<'a>) -> Outcome<impl Iterator<Item = usize> + 'a> {
    let mut rest = args.text(0)?;
    let needle = args.text(1)?;
    let first = needle.chars().next().defined()?;
    let mut passed = 0;
    Ok(std::iter::from_fn(move || {
        let (before, found) = rest.split_at(rest.find(needle)?);
        let position = passed + before.chars().count();
        passed = position + 1;
        rest = &found[first.len_utf8()..];
        Some(position)
    }))
}

pub(super) fn index_of(args: Args<'_>) -> Outcome {
    Ok(positions(args)?.next().map_or((-1).into(), Value::from))
}

pub(super) fn indexes_of(args: Args<'_>) -> Outcome {
    Ok(array(positions(args)?))
}

pub(super) fn substring(args: Args<'_>) -> Outcome {
    let start = usize::try_from(args.integer(1)?).defined()?;
    let length = usize::try_from(args.integer(2)?).unwrap_or(usize::MAX);
    let part = args.text(0)?.chars().skip(start).take(length);
    Ok(part.collect::<String>().into())
}

/// An empty delimiter separates the characters.
fn parts<'a>(args: Args<'a>) -> Outcome<Vec<&'a str>> {
    let whole = args.text(0)?;
    Ok(match args.text(1)? {
        "" => whole.split_inclusive(|_| true).collect(),
        delimiter => whole.split(delimiter).collect(),
    })
}

pub(super) fn split(args: Args<'_>) -> Outcome {
    Ok(array(parts(args)?))
}

/// Returns the first parts, or for a negative number the last ones.
pub(super) fn split_n(args: Args<'_>) -> Outcome {
    let parts = parts(args)?;
    let wanted = args.integer(2)?;
    let count = usize::try_from(wanted.unsigned_abs()).unwrap_or(usize::MAX);
    let skipped = if wanted < 0 {
        parts.len().saturating_sub(count)
    } else {
        0
    };
    Ok(array(parts.into_iter().skip(skipped).take(count)))
}

/// Go puts the replacement of an empty string between all bytes, also within a character.
fn replace_bytewise(whole: &str, pairs: &[(&str, &str)]) -> Outcome {
    let mut rest = whole.as_bytes();
    let mut replaced = Vec::new();
    let mut follows_empty = false;
    loop {
        let is_next = |(old, _): &&(&str, &str)| {
            rest.starts_with(old.as_bytes()) && !(follows_empty && old.is_empty())
        };
        if let Some((old, new)) = pairs.iter().find(is_next) {
            replaced.extend(new.bytes());
            rest = &rest[old.len()..];
            follows_empty = old.is_empty();
        } else if let Some((byte, after)) = rest.split_first() {
            replaced.push(*byte);
            rest = after;
            follows_empty = false;
        } else {
            return Ok(utf8(replaced)?.into());
        }
    }
}

pub(super) fn replace(args: Args<'_>) -> Outcome {
    let whole = args.text(0)?;
    let new = args.text(2)?;
    match args.text(1)? {
        "" => replace_bytewise(whole, &[("", new)]),
        old => Ok(whole.replace(old, new).into()),
    }
}

/// At each position, the first key in sorted order that matches is replaced.
pub(super) fn replace_n(args: Args<'_>) -> Outcome {
    let pairs = args.object(0)?.iter();
    let pairs = pairs.map(|(old, new)| Ok((text(old)?, text(new)?)));
    replace_bytewise(args.text(1)?, &pairs.collect::<Outcome<Vec<_>>>()?)
}

/// Tests each string of the first argument with each of the second.
fn any_match(args: Args<'_>, test: fn(&str, &str) -> bool) -> Outcome {
    let all = |at| match args.text(at) {
        Ok(single) => Ok(vec![single]),
        Err(_) => args.texts(at),
    };
    let affixes = all(1)?;
    let matches = |whole: &str| affixes.iter().any(|affix| test(whole, affix));
    Ok(all(0)?.into_iter().any(matches).into())
}

pub(super) fn any_prefix_match(args: Args<'_>) -> Outcome {
    any_match(args, |whole, prefix| whole.starts_with(prefix))
}

pub(super) fn any_suffix_match(args: Args<'_>) -> Outcome {
    any_match(args, |whole, suffix| whole.ends_with(suffix))
}

pub(super) fn reverse(args: Args<'_>) -> Outcome {
    Ok(String::from_iter(args.text(0)?.chars().rev()).into())
}

pub(super) fn count(whole: &str, part: &str) -> usize {
    whole.matches(part).count()
}

pub(super) fn trim<'a>(whole: &'a str, cut: &str) -> &'a str {
    whole.trim_matches(|c| cut.contains(c))
}

pub(super) fn trim_left<'a>(whole: &'a str, cut: &str) -> &'a str {
    whole.trim_start_matches(|c| cut.contains(c))
}

pub(super) fn trim_right<'a>(whole: &'a str, cut: &str) -> &'a str {
    whole.trim_end_matches(|c| cut.contains(c))
}

pub(super) fn trim_prefix<'a>(whole: &'a str, prefix: &str) -> &'a str {
    whole.strip_prefix(prefix).unwrap_or(whole)
}

pub(super) fn trim_suffix<'a>(whole: &'a str, suffix: &str) -> &'a str {
    whole.strip_suffix(suffix).unwrap_or(whole)
}
