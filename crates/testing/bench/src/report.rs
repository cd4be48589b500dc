//! The table of a benchmark, printed and as JSON.

use anyhow::{Context, Result, ensure};
use serde::Serialize;
use std::{
    fs,
    path::{Path, PathBuf},
};

const NOT_MEASURED: &str = "not measured";

/// One row. Units are in the strings; `met` is computed from the numbers.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    /// What was measured.
    pub what: String,
    /// Our figure, or why there is none.
    pub ours: String,
    /// The peer's figure in the same run, or the physical limit, or the recorded constant; empty
    /// where there is none.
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
            ours: format!("{NOT_MEASURED}: {why}"),
            peer: String::new(),
            ratio: String::new(),
            target: target.to_owned(),
            met: false,
        }
    }
}

/// One scenario in a directory of its own. One that fails is a row that says why.
pub async fn group<F: Future<Output = Result<Vec<Row>>>>(
    rows: &mut Vec<Row>,
    name: &str,
    target: &str,
    dir: &Path,
    work: impl FnOnce(PathBuf) -> F,
) {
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
    match (
        sorted.get(n / 2),
        n.checked_sub(1).and_then(|m| sorted.get(m / 2)),
    ) {
        (Some(a), Some(b)) => (a + b) / 2.0,
        _ => 0.0,
    }
}

/// `median (lowest–highest)` with `digits` behind the point.
pub fn spread(values: &[f64], digits: usize) -> String {
    let low = values.iter().copied().fold(f64::INFINITY, f64::min);
    let high = values.iter().copied().fold(0.0, f64::max);
    format!(
        "{:.digits$} ({low:.digits$}–{high:.digits$})",
        median(values)
    )
}

/// The rows as a table in Markdown.
fn table(rows: &[Row]) -> String {
    let verdict = |r: &Row| match r.met {
        true if r.target.starts_with("none") => "",
        true => "yes",
        false => "**no**",
    };
    let line = |r: &Row| {
        format!(
            "| {} | {} | {} | {} | {} | {} |\n",
            r.what,
            r.ours,
            r.peer,
            r.ratio,
            r.target,
            verdict(r)
        )
    };
    format!(
        "| what | ours | peer | ratio | target | met |\n|---|---|---|---|---|---|\n{}",
        rows.iter().map(line).collect::<String>()
    )
}

/// Prints the rows and writes them to `path`. It then fails if one could not be measured.
pub fn publish(rows: &[Row], path: &Path) -> Result<()> {
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    }
    fs::write(path, serde_json::to_string_pretty(rows)?)
        .with_context(|| format!("cannot write {}", path.display()))?;
    println!("\n{}\nwritten to {}", table(rows), path.display());
    ensure!(!rows.is_empty(), "nothing was measured");
    let missing: Vec<&str> = rows
        .iter()
        .filter(|row| row.ours.starts_with(NOT_MEASURED))
        .map(|row| row.what.as_str())
        .collect();
    ensure!(
        missing.is_empty(),
        "these were not measured: {}",
        missing.join("; ")
    );
    Ok(())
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
    fn a_row_that_was_not_measured_fails_the_run_and_a_missed_target_does_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("rows.json");
        let missing = Row::missing("a", "t", "the node died");
        publish(
            &[Row {
                ours: "9 ms".into(),
                ..missing.clone()
            }],
            &path,
        )
        .unwrap();
        assert_eq!(
            publish(&[missing], &path).unwrap_err().to_string(),
            "these were not measured: a"
        );
        assert!(fs::read_to_string(&path).unwrap().contains("the node died"));
        assert!(publish(&[], &path).is_err());
    }
}
