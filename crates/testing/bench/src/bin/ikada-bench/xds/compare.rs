//! Runs two versions of `ikada-cp` in turn, and gives each figure as the ratio of the new one to
//! the base (`make bench-compare`).

use super::{
    Args, Group,
    figures::{self, SidecarMode, Size},
    instructions, peer, writers,
};
use anyhow::Result;
use ikada_bench::report::{Row, group, median};
use ikada_harness::Program;
use std::path::Path;

fn row(what: String, base: f64, new: f64, show: impl Fn(f64) -> String) -> Row {
    let ratio = if base > 0.0 {
        format!("{:.2}", new / base)
    } else {
        String::new()
    };
    Row {
        what,
        ours: show(new),
        peer: show(base),
        ratio,
        target: "none".to_owned(),
        met: true,
    }
}

struct Pair {
    base: Program,
    new: Program,
    runs: usize,
}

impl Pair {
    /// The results of the base and of the new program. They take turns, so that a host that gets
    /// slower affects both.
    async fn in_turn<T>(
        &self,
        dir: &Path,
        measure: impl AsyncFn(&Program, &Path) -> Result<T>,
    ) -> Result<(Vec<T>, Vec<T>)> {
        let mut base = Vec::new();
        let mut new = Vec::new();
        for run in 1..=self.runs {
            for (name, program, results) in [
                ("base", &self.base, &mut base),
                ("new", &self.new, &mut new),
            ] {
                eprintln!(" {name}, run {run} of {}", self.runs);
                results.push(measure(program, &dir.join(format!("{name}-{run}"))).await?);
            }
        }
        Ok((base, new))
    }

    async fn sidecars(&self, size: Size, args: &Args, dir: &Path) -> Result<Vec<Row>> {
        let (base, new) = self
            .in_turn(dir, async |program, dir| {
                figures::measure(program, size, true, args, dir).await
            })
            .await?;
        let rows = new
            .first()
            .into_iter()
            .flat_map(|first| first.keys())
            .map(|figure| {
                let of = |runs: &[figures::Figures]| {
                    median(
                        &runs
                            .iter()
                            .filter_map(|run| run.get(figure).copied())
                            .collect::<Vec<_>>(),
                    )
                };
                row(
                    format!("{} sidecars: {}", size.sidecars, figure.name()),
                    of(&base),
                    of(&new),
                    |value| figure.show(value),
                )
            });
        Ok(rows.collect())
    }

    async fn writers(&self, dir: &Path) -> Result<Vec<Row>> {
        let (base, new) = self
            .in_turn(dir, async |program, dir| {
                writers::measure(program, dir).await
            })
            .await?;
        let what = format!(
            "policies that {} clients write to three nodes; more is better",
            writers::CLIENTS
        );
        Ok(vec![row(what, median(&base), median(&new), |rate| {
            format!("{rate:.0}/s")
        })])
    }

    async fn instructions(&self, dir: &Path) -> Result<Vec<Row>> {
        if !instructions::is_available() {
            eprintln!("  skipped: install valgrind to count instructions");
            return Ok(Vec::new());
        }
        let base = instructions::measure(&self.base, &dir.join("base")).await?;
        let new = instructions::measure(&self.new, &dir.join("new")).await?;
        let rows = base.into_iter().zip(new).map(|((name, base), (_, new))| {
            row(
                format!("{} sidecars: {name}", instructions::SIZE.sidecars),
                base,
                new,
                |count| format!("{:.1} million", count / 1e6),
            )
        });
        Ok(rows.collect())
    }
}

/// The column `peer` has the base.
pub async fn run(base: &Path, args: &Args, dir: &Path) -> Result<Vec<Row>> {
    let new = args
        .new
        .as_deref()
        .map_or_else(Program::built, Program::at)?;
    let pair = &Pair {
        base: Program::at(base)?,
        new,
        runs: usize::from(args.runs),
    };
    let large = Size {
        sidecars: args.sizes.iter().copied().max().unwrap_or(10_000),
        services: 1000,
        mode: SidecarMode::Listed,
    };
    let mut rows = Vec::new();
    for (wanted, size) in [(Group::Peer, peer::SIZE), (Group::Full, large)] {
        if args.wants(wanted) {
            group(
                &mut rows,
                &format!("sidecars {}", size.sidecars),
                "none",
                dir,
                |d| async move { pair.sidecars(size, args, &d).await },
            )
            .await;
        }
    }
    if args.wants(Group::Writers) {
        group(&mut rows, "writers", "none", dir, |d| async move {
            pair.writers(&d).await
        })
        .await;
    }
    if args.wants(Group::Instructions) {
        group(&mut rows, "instructions", "none", dir, |d| async move {
            pair.instructions(&d).await
        })
        .await;
    }
    Ok(rows)
}
