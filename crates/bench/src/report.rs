//! The table of a benchmark, printed and as JSON.

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use std::{
    fs,
    path::{Path, PathBuf},
};

/// One row. Units are in the strings; `met` is computed from the numbers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Row {
    /// What was measured.
    pub what: String,
    /// Our figure, or why there is none.
    pub ours: String,
    /// The peer's figure in the same run, or the physical limit, or the recorded constant; empty where there is none.
    pub peer: String,
    /// Ours over the peer's.
    pub ratio: String,
    /// What should be reached.
    pub target: String,
    /// Whether it is.
    pub met: bool,
}

impl Row {
    /// A row that could not be measured.
    pub fn missing(what: &str, target: &str, why: &str) -> Row {
        Row {
            what: what.to_owned(),
            ours: format!("not measured: {why}"),
            peer: String::new(),
            ratio: String::new(),
            target: target.to_owned(),
            met: false,
        }
    }
}

/// One scenario in a directory of its own. One that fails is a row that says why.
pub async fn group<F: Future<Output = Result<Vec<Row>>>>(rows: &mut Vec<Row>, name: &str, target: &str, dir: &Path, work: impl FnOnce(PathBuf) -> F) {
    eprintln!("{name}");
    let dir = dir.join(name.replace(' ', "-"));
    let done = match fs::create_dir_all(&dir) {
        Ok(()) => work(dir.clone()).await,
        Err(e) => Err(e.into()),
    };
    match done {
        Ok(more) => {
            rows.extend(more);
            fs::remove_dir_all(&dir).ok();
        }
        Err(e) => {
            eprintln!("  failed: {e:#}; logs in {}", dir.display());
            rows.push(Row::missing(name, target, &format!("{e:#}")));
        }
    }
}

/// The median; the spread as text beside it. 0 of none.
pub fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_unstable_by(f64::total_cmp);
    let n = sorted.len();
    match (sorted.get(n / 2), n.checked_sub(1).and_then(|m| sorted.get(m / 2))) {
        (Some(a), Some(b)) => (a + b) / 2.0,
        _ => 0.0,
    }
}

/// `median (lowest–highest)` with `digits` behind the point.
pub fn spread(values: &[f64], digits: usize) -> String {
    let low = values.iter().copied().fold(f64::INFINITY, f64::min);
    let high = values.iter().copied().fold(0.0, f64::max);
    format!("{:.digits$} ({low:.digits$}–{high:.digits$})", median(values))
}

/// The rows as a table in Markdown.
pub fn table(rows: &[Row]) -> String {
    let verdict = |r: &Row| match r.met {
        true if r.target.starts_with("none") => "",
        true => "yes",
        false => "**no**",
    };
    let line = |r: &Row| format!("| {} | {} | {} | {} | {} | {} |\n", r.what, r.ours, r.peer, r.ratio, r.target, verdict(r));
    format!("| what | ours | peer | ratio | target | met |\n|---|---|---|---|---|---|\n{}", rows.iter().map(line).collect::<String>())
}

/// Prints the rows and writes them to `path`.
pub fn publish(rows: &[Row], path: &Path) -> Result<()> {
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    }
    fs::write(path, serde_json::to_string_pretty(rows)?).with_context(|| format!("cannot write {}", path.display()))?;
    println!("\n{}\nwritten to {}", table(rows), path.display());
    Ok(())
}

/// Rows that were written before.
pub fn read(path: &Path) -> Result<Vec<Row>> {
    let text = fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    serde_json::from_str(&text).with_context(|| path.display().to_string())
}

/// Replaces what stands between the lines `<!-- name -->` and `<!-- /name -->` of a document.
pub fn insert(document: &Path, name: &str, text: &str) -> Result<()> {
    let old = fs::read_to_string(document).with_context(|| format!("cannot read {}", document.display()))?;
    let new = replaced(&old, name, text).with_context(|| format!("{} has no place for {name}", document.display()))?;
    fs::write(document, new).with_context(|| format!("cannot write {}", document.display()))
}

fn replaced(old: &str, name: &str, text: &str) -> Option<String> {
    let (before, rest) = old.split_once(&format!("<!-- {name} -->\n"))?;
    let (_, after) = rest.split_once(&format!("<!-- /{name} -->"))?;
    Some(format!("{before}<!-- {name} -->\n{}\n<!-- /{name} -->{after}", text.trim_end()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_is_in_the_middle() {
        assert_eq!(median(&[]), 0.0);
        assert_eq!(median(&[3.0]), 3.0);
        assert_eq!(median(&[9.0, 1.0, 4.0]), 4.0);
        assert_eq!(median(&[1.0, 2.0, 3.0, 10.0]), 2.5);
        assert_eq!(spread(&[1.0, 2.0, 4.0], 1), "2.0 (1.0–4.0)");
    }

    #[test]
    fn a_table_goes_into_its_place() {
        let row = Row { met: true, ..Row::missing("a", "t", "b") };
        assert!(table(&[row]).ends_with("| a | not measured: b |  |  | t | yes |\n"));
        let document = "x\n<!-- t -->\nold\n<!-- /t -->\ny\n";
        assert_eq!(replaced(document, "t", "new\n").unwrap(), "x\n<!-- t -->\nnew\n<!-- /t -->\ny\n");
        assert!(replaced(document, "u", "new").is_none());
    }
}
