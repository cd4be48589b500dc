//! Parses AWS's files by the rules of Python's `configparser`, with which the AWS CLI reads them.
//! Other dialects differ in comments, indentation and duplicates, and could find another profile.

use anyhow::{Context, Result, bail, ensure};
use std::collections::{BTreeMap, BTreeSet};

/// The settings of a section, with names in lower case. Indented lines are part of the value above.
pub(crate) type Section = BTreeMap<String, String>;

/// Returns the sections in their order. An error quotes no line, since a line may have a key.
pub(crate) fn parse(text: &str) -> Result<Vec<(String, Section)>> {
    let mut sections: Vec<(String, Section)> = Vec::new();
    let mut names = BTreeSet::new();
    // The name and the indentation of the setting that a deeper line would continue.
    let mut open: Option<(String, usize)> = None;
    for (number, raw) in (1..).zip(text.lines()) {
        let line = raw.trim();
        if line.is_empty() || line.starts_with(['#', ';']) {
            continue;
        }
        ensure!(!line.contains('\r'), "line {number} has a carriage return");
        let indentation = raw.chars().take_while(|c| c.is_whitespace()).count();
        if let Some((name, _)) = open.as_ref().filter(|(_, above)| indentation > *above)
            && let Some(value) = sections.last_mut().and_then(|(_, last)| last.get_mut(name))
        {
            value.push('\n');
            value.push_str(line);
        } else if let Some((name, _)) = line.strip_prefix('[').and_then(|l| l.rsplit_once(']')) {
            ensure!(names.insert(name), "line {number} repeats a section");
            sections.push((name.to_owned(), Section::new()));
            open = None;
        } else if let Some((name, value)) = line.split_once(['=', ':']) {
            let (_, section) = sections
                .last_mut()
                .with_context(|| format!("line {number} is in no section"))?;
            let name = name.trim().to_lowercase();
            let previous = section.insert(name.clone(), value.trim().to_owned());
            ensure!(previous.is_none(), "line {number} repeats a setting");
            open = Some((name, indentation));
        } else {
            bail!("line {number} is neither a section nor a setting");
        }
    }
    // Every section inherits from `[DEFAULT]`, which is not the profile `default`.
    if let Some(at) = sections.iter().position(|(name, _)| name == "DEFAULT") {
        let (_, inherited) = sections.remove(at);
        let size: usize = inherited.iter().map(|(n, v)| n.len() + v.len()).sum();
        ensure!(
            size.saturating_mul(sections.len()) <= 1 << 20,
            "too many sections inherit from [DEFAULT]"
        );
        for (_, section) in &mut sections {
            let own = std::mem::replace(section, inherited.clone());
            section.extend(own);
        }
    }
    Ok(sections)
}

/// Finds a setting among the indented lines of a value.
pub(crate) fn nested<'a>(value: &'a str, name: &str) -> Option<&'a str> {
    let settings = value.lines().filter_map(|line| line.split_once('='));
    let (_, found) = settings.rev().find(|(known, _)| known.trim() == name)?;
    Some(found.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn no_error_quotes_the_file(text in "([\\[\\]=:# \té\r\n]|SECRET|DEFAULT){0,30}") {
            if let Err(error) = parse(&text) {
                proptest::prop_assert!(!error.to_string().to_uppercase().contains("SECRET"));
            }
        }
    }
}
