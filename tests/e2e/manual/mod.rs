//! Keeps the manual true: its commands run, its references resolve, and its generated pages match
//! the code.

mod commands;
mod generated;
mod references;

use std::{
    env, fs,
    path::{Path, PathBuf},
};

/// The root of the clone in which the tests run. It is read at run time, because clones may share a
/// target directory, and `make docs` writes there.
fn workspace() -> PathBuf {
    env::var_os("CARGO_MANIFEST_DIR").map_or_else(ikada_harness::workspace, |package| {
        Path::new(&package).join("../..")
    })
}

/// Returns the repository's files below `folder`, as sorted paths relative to the root. Build
/// output is left out.
fn files(folder: &str) -> Vec<String> {
    let mut found = Vec::new();
    for entry in fs::read_dir(workspace().join(folder))
        .unwrap()
        .map(Result::unwrap)
    {
        let name = entry.file_name().into_string().unwrap();
        let path = Path::new(folder).join(&name).display().to_string();
        let kind = entry.file_type().unwrap();
        if kind.is_file() {
            found.push(path);
        } else if kind.is_dir()
            && !(name.starts_with('.') && name != ".cargo")
            && !["target", "node_modules", "dist"].contains(&name.as_str())
        {
            found.extend(files(&path));
        }
    }
    found.sort();
    found
}

/// A fenced code block.
struct Block {
    language: String,
    /// The content, without the indentation of the fence.
    text: String,
    /// The number of the line with the opening fence.
    line: usize,
    /// The last heading above the block.
    heading: String,
    /// The last heading of the second level above the block.
    section: String,
    /// Whether `<!-- not run: … -->` precedes it.
    is_exempt: bool,
}

/// A Markdown file, split into prose and code.
struct Page {
    path: String,
    prose: String,
    headings: Vec<String>,
    blocks: Vec<Block>,
}

impl Page {
    fn read(path: &str) -> Page {
        Page::parse(
            path,
            &fs::read_to_string(workspace().join(path))
                .unwrap_or_else(|error| panic!("{path}: {error}")),
        )
    }

    /// Reads all Markdown files below `folder`.
    fn all(folder: &str) -> Vec<Page> {
        files(folder)
            .iter()
            .filter(|path| path.ends_with(".md"))
            .map(|path| Page::read(path))
            .collect()
    }

    fn parse(path: &str, text: &str) -> Page {
        let mut page = Page {
            path: path.to_owned(),
            prose: String::new(),
            headings: Vec::new(),
            blocks: Vec::new(),
        };
        let mut lines = text.lines().zip(1..);
        let mut previous = "";
        let mut section = "";
        while let Some((line, number)) = lines.next() {
            if let Some(language) = line.trim_start().strip_prefix("```") {
                let indent = line.len() - line.trim_start().len();
                let body = lines
                    .by_ref()
                    .map(|(line, _)| line)
                    .take_while(|line| line.trim() != "```");
                page.blocks.push(Block {
                    language: language.to_owned(),
                    text: body
                        .flat_map(|line| [line.get(indent..).unwrap_or(""), "\n"])
                        .collect(),
                    line: number,
                    heading: page.headings.last().cloned().unwrap_or_default(),
                    section: section.to_owned(),
                    is_exempt: previous.trim_start().starts_with("<!-- not run: "),
                });
            } else {
                if line.starts_with('#') {
                    page.headings
                        .push(line.trim_start_matches(['#', ' ']).to_owned());
                }
                section = line.strip_prefix("## ").unwrap_or(section);
                page.prose.extend([line, "\n"]);
            }
            previous = line;
        }
        page
    }

    /// Returns the `inline code` of the prose.
    fn code_spans(&self) -> impl Iterator<Item = &str> {
        self.prose.split('`').skip(1).step_by(2)
    }
}
