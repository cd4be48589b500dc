//! Finds the files that hold a node's settings, and reads their YAML.
//!
//! The file `DIR/NAME.yaml` comes first, and then the files in `DIR/NAME.d` in the order of their
//! names. Within a file, a top-level section may be repeated, because scripts append sections that
//! `ikada-cp init` may have written too. Sections merge, and a later value replaces an earlier one.

use anyhow::{Context, Result, anyhow, bail};
use ikada_model::yaml::{Lines, documents};
use serde_json::{Map, Value};
use std::{
    collections::BTreeSet,
    io::ErrorKind,
    path::{Path, PathBuf},
};

/// The directory whose files are added to this configuration file.
pub fn directory_of(config_file: &Path) -> PathBuf {
    config_file.with_extension("d")
}

/// The entries of that directory, without hidden ones.
#[derive(Debug, Default)]
pub struct AddedFiles {
    /// The YAML files, in the order in which they apply.
    pub settings: Vec<PathBuf>,
    /// All others.
    pub ignored: Vec<PathBuf>,
}

impl AddedFiles {
    /// Lists the directory of this configuration file, which need not exist.
    ///
    /// # Errors
    /// It cannot be read. It may hold restrictions, so a node must not go on without it.
    pub fn of(config_file: &Path) -> Result<AddedFiles> {
        let directory = directory_of(config_file);
        let failed = || format!("cannot read the directory {}", directory.display());
        let entries = match std::fs::read_dir(&directory) {
            Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                return Ok(AddedFiles::default());
            }
            listed => listed.with_context(failed)?,
        };

        let mut paths = BTreeSet::new();
        for entry in entries {
            let entry = entry.with_context(failed)?;
            if !entry.file_name().as_encoded_bytes().starts_with(b".") {
                paths.insert(entry.path());
            }
        }

        let (settings, ignored) = paths.into_iter().partition(|path| {
            path.extension()
                .is_some_and(|extension| extension == "yaml" || extension == "yml")
        });
        Ok(AddedFiles { settings, ignored })
    }
}

/// Consecutive sections of a file, none of which is repeated among them.
pub(crate) struct Part {
    pub(crate) sections: Map<String, Value>,
    pub(crate) lines: Lines,
}

/// The name of the top-level section that begins in this line.
fn section_name(line: &str) -> Option<&str> {
    let (name, _) = line.split_once(':')?;
    let name = name.trim_end().trim_matches(['"', '\'']);
    let is_name = line.starts_with(|c: char| c.is_ascii_alphabetic() || c == '"' || c == '\'')
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '.');
    is_name.then_some(name)
}

/// The most parts of one file. Each is parsed with the lines before it.
const MAX_PARTS: usize = 256;

/// Cuts the text before each repeated section. Empty lines keep each part in its place.
fn split_at_repeated_sections(text: &str) -> Result<Vec<String>> {
    let mut parts = Vec::new();
    let mut part = String::new();
    let mut names = BTreeSet::new();
    for (number, line) in text.split_inclusive('\n').enumerate() {
        if let Some(name) = section_name(line)
            && !names.insert(name)
        {
            if parts.len() == MAX_PARTS {
                bail!("more than {MAX_PARTS} sections are repeated");
            }
            parts.push(std::mem::replace(&mut part, "\n".repeat(number)));
            names = BTreeSet::from([name]);
        }
        part.push_str(line);
    }

    parts.push(part);
    Ok(parts)
}

/// The values are those of YAML 1.2.
fn parse(text: &str) -> Result<Value> {
    // A snippet would print the lines around a mistake, and those may have a token.
    let options = serde_saphyr::options! { with_snippet: false };
    serde_saphyr::from_str_with_options(text, options).map_err(|error| {
        let message = error.to_string().replace('\n', " ");
        anyhow!(message.replace(
            "set DuplicateKeyPolicy in Options if acceptable",
            "write it once in its section"
        ))
    })
}

/// Parses the one document of a file. There is no part if the file has no content.
pub(crate) fn parts(text: &str) -> Result<Vec<Part>> {
    let found = documents(text);
    let text = match found.as_slice() {
        [] => return Ok(Vec::new()),
        // In its place, for the lines of mistakes. Files that were put together have a byte order
        // mark each.
        [one] => "\n".repeat(one.line - 1) + &one.text.replace("\n\u{feff}", "\n"),
        _ => text.to_owned(),
    };

    let texts = match (parse(&text), found.get(1)) {
        (Ok(_), _) => vec![text],
        (Err(_), Some(second)) => bail!(
            "the configuration must be one document: a second begins in line {}",
            second.first_line()
        ),
        (Err(_), None) => split_at_repeated_sections(&text)?,
    };

    let mut parts = Vec::new();
    for text in texts {
        match parse(&text)? {
            Value::Null => {}
            Value::Object(sections) => parts.push(Part {
                sections,
                lines: Lines::read(&text, 1),
            }),
            _ => bail!("the configuration must be a YAML mapping"),
        }
    }
    Ok(parts)
}

fn merge(earlier: &mut Value, later: Value) {
    match (earlier, later) {
        (Value::Object(earlier), Value::Object(later)) => {
            for (name, value) in later {
                merge(earlier.entry(name).or_insert(Value::Null), value);
            }
        }
        (Value::Object(_), Value::Null) => {}
        (earlier, later) => *earlier = later,
    }
}

/// Adds the settings in the text of a file to those of the earlier files.
///
/// # Errors
/// The text is not one YAML mapping.
pub fn merge_text(settings: &mut Value, text: &str) -> Result<()> {
    for part in parts(text)? {
        merge(settings, Value::Object(part.sections));
    }
    Ok(())
}

/// All settings that a node would have with this file and these variables, in the form of
/// `GET /config`. It reads none of the files that they name, such as keys.
///
/// # Errors
/// A file cannot be read, or has an unknown setting or a value of a wrong type.
pub fn effective_settings(
    file: Option<&Path>,
    variables: impl IntoIterator<Item = (String, String)>,
) -> Result<Value> {
    Ok(crate::load::Values::load(file, variables)?.tree())
}

#[cfg(test)]
mod tests;
