//! Where resources come from: files, directories, URLs, standard input.

use crate::base::output::warn;
use anyhow::{Context, anyhow, bail};
use ikada_cli::{ServerTrust, http_client, read_bounded};
use ikada_model::yaml::{Document, documents};
use std::{
    path::{Path, PathBuf},
    time::Duration,
};

/// Largest input, in bytes.
const MAX_INPUT: u64 = 64 << 20;

/// A document and where it was found.
pub struct Written {
    /// File, URL or `standard input`.
    pub source: String,
    /// The document.
    pub document: Document,
}

fn split(source: &str, text: &str) -> Vec<Written> {
    documents(text).into_iter().map(|document| Written { source: source.to_owned(), document }).collect()
}

fn is_resource_file(path: &Path) -> bool {
    let known = |e: &str| ["yaml", "yml", "json"].iter().any(|known| known.eq_ignore_ascii_case(e));
    path.is_file() && path.extension().and_then(|e| e.to_str()).is_some_and(known)
}

/// Reads every document of a file, directory, URL or standard input.
///
/// # Errors
/// It cannot be read, is no text, or is too long.
pub async fn read(source: &str) -> anyhow::Result<Vec<Written>> {
    if source == "-" {
        const STDIN: &str = "standard input";
        return Ok(split(STDIN, &read_bounded(std::io::stdin().lock(), STDIN, MAX_INPUT).map_err(anyhow::Error::msg)?));
    }
    if source.starts_with("http://") || source.starts_with("https://") {
        let client = http_client(source, &ServerTrust::default(), Duration::from_secs(10))?;
        let failed = || format!("cannot fetch {source}");
        let mut response = client.get(source).send().await.with_context(failed)?.error_for_status().with_context(failed)?;
        let mut bytes = Vec::new();
        while let Some(chunk) = response.chunk().await.with_context(failed)? {
            // What the server announces is no bound.
            if (bytes.len() + chunk.len()) as u64 > MAX_INPUT {
                bail!("{source} is longer than {MAX_INPUT} bytes");
            }
            bytes.extend_from_slice(&chunk);
        }
        return Ok(split(source, &ikada_model::text::decode(bytes).map_err(|e| anyhow!("cannot read {source}: {e}"))?));
    }
    let path = Path::new(source);
    let failed = || format!("cannot read {source}");
    if !std::fs::metadata(path).with_context(failed)?.is_dir() {
        return read_file(path);
    }
    let mut files = Vec::new();
    for entry in std::fs::read_dir(path).with_context(failed)? {
        let file = entry.with_context(failed)?.path();
        if !is_resource_file(&file) {
            continue;
        }
        // What macOS writes beside a file on foreign disks: binary, and about that file.
        if file.file_name().is_some_and(|n| n.as_encoded_bytes().starts_with(b"._")) {
            warn(&format!("{} is skipped: it is a macOS metadata file", file.display()));
            continue;
        }
        files.push(file);
    }
    files.sort();
    if files.is_empty() {
        bail!("there are no .yaml, .yml or .json files in {source}");
    }
    let mut all = Vec::new();
    for file in files {
        all.extend(read_file(&file)?);
    }
    Ok(all)
}

/// A resource file in a subdirectory of the sources that none of them covers. Hidden files and directories do not count.
pub fn unread_file(sources: &[String]) -> Option<PathBuf> {
    let given: Vec<PathBuf> = sources.iter().filter_map(|source| std::fs::canonicalize(source).ok()).collect();
    let mut directories: Vec<PathBuf> = given.iter().filter(|path| path.is_dir()).cloned().collect();
    while let Some(directory) = directories.pop() {
        let entries = std::fs::read_dir(&directory).into_iter().flatten().flatten();
        for entry in entries.filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b".")) {
            let path = entry.path();
            // Links are not followed, because they may form a loop.
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                directories.push(path);
            } else if is_resource_file(&path) && !given.contains(&directory) && !given.contains(&path) {
                return Some(path);
            }
        }
    }
    None
}

fn read_file(path: &Path) -> anyhow::Result<Vec<Written>> {
    let name = path.display().to_string();
    let file = std::fs::File::open(path).with_context(|| format!("cannot read {name}"))?;
    Ok(split(&name, &read_bounded(file, &name, MAX_INPUT).map_err(anyhow::Error::msg)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_in_a_subdirectory_is_unread_unless_a_source_covers_it() {
        let tmp = tempfile::tempdir().unwrap();
        let root = tmp.path().canonicalize().unwrap();
        for file in ["a.yaml", ".github/ci.yaml", "notes/README.md", "team/web/b.yaml"] {
            std::fs::create_dir_all(root.join(file).parent().unwrap()).unwrap();
            std::fs::write(root.join(file), "").unwrap();
        }
        let unread = |sources: &[&str]| unread_file(&Vec::from_iter(sources.iter().map(|source| root.join(source).display().to_string())));
        assert_eq!(unread(&["."]), Some(root.join("team/web/b.yaml")));
        for sources in [&[".", "team/web"][..], &[".", "team/web/b.yaml"], &["a.yaml"]] {
            assert_eq!(unread(sources), None, "{sources:?}");
        }
    }
}
