//! Where resources come from: files, directories, URLs, standard input.

use crate::base::{output::warn, progress};
use anyhow::{Context, bail};
use ikada_cli::{ServerTrust, client_with, read_bounded};
use ikada_model::yaml::{Document, documents};
use ikada_net::{
    http_client::read_body,
    outgoing::{Redirects, Route, Rules},
};
use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    time::Duration,
};

/// Largest input, in bytes.
const MAX_INPUT: u64 = 64 << 20;
/// The most directory entries that are searched for unread files.
const MAX_ENTRIES: usize = 1_000_000;

/// A document and where it was found.
pub struct SourceDocument {
    /// File, URL or `standard input`.
    pub source: String,
    /// The document.
    pub document: Document,
}

fn split(source: &str, text: &str) -> Vec<SourceDocument> {
    documents(text)
        .into_iter()
        .map(|document| SourceDocument {
            source: source.to_owned(),
            document,
        })
        .collect()
}

fn has_resource_extension(path: &Path) -> bool {
    let known = |e: &str| {
        ["yaml", "yml", "json"]
            .iter()
            .any(|known| known.eq_ignore_ascii_case(e))
    };
    path.extension().and_then(|e| e.to_str()).is_some_and(known)
}

/// Reads every document of a file, directory, URL or standard input.
///
/// # Errors
/// It cannot be read, is no text, or is too long.
pub async fn read(source: &str) -> anyhow::Result<Vec<SourceDocument>> {
    if source == "-" {
        const STDIN: &str = "standard input";
        return Ok(split(
            STDIN,
            &read_bounded(crate::base::input::stdin(), STDIN, MAX_INPUT)?,
        ));
    }
    if source.starts_with("http://") || source.starts_with("https://") {
        let rules = Rules {
            route: Route::Outside,
            redirects: Redirects::Anywhere,
            timeout: Some(Duration::from_secs(10)),
        };
        let client = client_with(rules, source, &ServerTrust::default())?.build()?;
        let failed = || format!("cannot fetch {source}");
        let mut response = rules
            .send(client.get(source))
            .await
            .with_context(failed)?
            .error_for_status()
            .with_context(failed)?;
        let bytes = read_body(&mut response, MAX_INPUT as usize, |_| Ok(()))
            .await
            .with_context(failed)?;
        return Ok(split(source, &read_bounded(&*bytes, source, MAX_INPUT)?));
    }
    let path = Path::new(source);
    let failed = || format!("cannot read {source}");
    if !std::fs::metadata(path).with_context(failed)?.is_dir() {
        // The program behind a pipe, as in `-f <(sops -d secrets.yaml)`, may ask a question.
        let _pause = (!path.is_file()).then(progress::pause);
        return read_file(path);
    }
    let mut files = Vec::new();
    for entry in std::fs::read_dir(path).with_context(failed)? {
        let file = entry.with_context(failed)?.path();
        if !has_resource_extension(&file) || !file.is_file() {
            continue;
        }
        // What macOS writes beside a file on foreign disks: binary, and about that file.
        if file
            .file_name()
            .is_some_and(|n| n.as_encoded_bytes().starts_with(b"._"))
        {
            warn(&format!(
                "{} is skipped: it is a macOS metadata file",
                file.display()
            ));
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

/// Something below the sources that holds resources, or may hold them, and is not read.
#[derive(Debug, thiserror::Error)]
pub enum Unread {
    #[error("{} is not read: a directory within a directory needs its own -f", .0.display())]
    File(PathBuf),
    #[error("{} cannot be read: {}", .0.display(), .1)]
    Failed(PathBuf, std::io::Error),
    #[error("{} has more than {MAX_ENTRIES} files and directories below it", .0.display())]
    TooLarge(PathBuf),
}

/// Checks that reading the sources misses nothing below them. It follows links. Hidden files and
/// directories do not count.
pub fn check_complete(sources: &[String]) -> Result<(), Unread> {
    let given: BTreeSet<PathBuf> = sources
        .iter()
        .filter_map(|source| std::fs::canonicalize(source).ok())
        .collect();
    let mut directories: Vec<PathBuf> = sources
        .iter()
        .map(PathBuf::from)
        .filter(|path| path.is_dir())
        .collect();
    let mut visited = BTreeSet::new();
    let mut entries = 0;
    while let Some(directory) = directories.pop() {
        let failed = |e| Unread::Failed(directory.clone(), e);
        let real = std::fs::canonicalize(&directory).map_err(failed)?;
        let is_given = given.contains(&real);
        // Links may form a loop.
        if !visited.insert(real) {
            continue;
        }
        for entry in std::fs::read_dir(&directory).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            entries += 1;
            if entries > MAX_ENTRIES {
                return Err(Unread::TooLarge(directory));
            }
            let is_read = is_given && entry.file_type().is_ok_and(|it| it.is_file());
            if is_read || entry.file_name().as_encoded_bytes().starts_with(b".") {
                continue;
            }
            let path = entry.path();
            // A dangling link may have led to a directory, whatever its name is.
            let real = std::fs::canonicalize(&path).map_err(|e| Unread::Failed(path.clone(), e))?;
            if real.is_dir() {
                directories.push(path);
            } else if has_resource_extension(&path) && !real.is_file() {
                return Err(Unread::Failed(
                    path,
                    std::io::Error::other("it is not a regular file"),
                ));
            } else if has_resource_extension(&path) && !is_given && !given.contains(&real) {
                return Err(Unread::File(path));
            }
        }
    }
    Ok(())
}

fn read_file(path: &Path) -> anyhow::Result<Vec<SourceDocument>> {
    let name = path.display().to_string();
    let file = std::fs::File::open(path).with_context(|| format!("cannot read {name}"))?;
    Ok(split(&name, &read_bounded(file, &name, MAX_INPUT)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whatever_the_sources_do_not_read_is_reported() {
        let tmp = tempfile::tempdir().unwrap();
        let root = tmp.path().canonicalize().unwrap();
        for file in [
            "a.yaml",
            ".github/ci.yaml",
            "notes/README.md",
            "team/web/b.yaml",
        ] {
            std::fs::create_dir_all(root.join(file).parent().unwrap()).unwrap();
            std::fs::write(root.join(file), "").unwrap();
        }
        let unread = |sources: &[&str]| {
            check_complete(&Vec::from_iter(
                sources
                    .iter()
                    .map(|source| root.join(source).display().to_string()),
            ))
            .err()
            .map(|e| e.to_string())
        };
        assert!(
            unread(&["."])
                .unwrap()
                .contains("team/web/b.yaml is not read")
        );
        for sources in [
            &[".", "team/web"][..],
            &[".", "team/web/b.yaml"],
            &["a.yaml"],
        ] {
            assert_eq!(unread(sources), None, "{sources:?}");
        }
        for (link, target, expected) in [
            (
                "shared",
                "../team",
                Some("notes/shared/web/b.yaml is not read"),
            ),
            (
                "submodule",
                "../missing",
                Some("notes/submodule cannot be read"),
            ),
            (
                "self.yaml",
                "self.yaml",
                Some("notes/self.yaml cannot be read"),
            ),
            ("null.yaml", "/dev/null", Some("not a regular file")),
            ("loop", ".", None),
            ("linked.yaml", "../a.yaml", None),
        ] {
            let link = root.join("notes").join(link);
            std::os::unix::fs::symlink(target, &link).unwrap();
            let found = unread(&["notes"]);
            assert!(
                expected.map_or(found.is_none(), |text| found
                    .as_ref()
                    .is_some_and(|found| found.contains(text))),
                "{target}: {found:?}"
            );
            std::fs::remove_file(link).unwrap();
        }
    }
}
