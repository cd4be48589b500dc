//! Lists the long-lived tasks of the process, as Go lists its goroutines.
//!
//! The runtime does not tell what its tasks do (that needs `tokio_unstable`), so those that live
//! long are named here. Connections and streams, of which there may be very many, are looked up
//! where they are known when somebody asks.

use crate::{
    error::ProfileError,
    profile::{Builder, Symbol},
};
use ikada_metrics::Line;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    fmt::Write,
    pin::Pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll},
    time::{Duration, Instant},
};
use tokio::runtime::Handle;

/// What is known of a task.
#[derive(Debug)]
pub struct Task {
    id: u64,
    name: &'static str,
    began: Instant,
    polls: AtomicU64,
    /// Nanoseconds that it ran.
    busy: AtomicU64,
    /// Nanoseconds after `began` at which it began to run, plus one; 0 while it waits.
    running: AtomicU64,
    /// Nanoseconds after `began` at which it ran last.
    last: AtomicU64,
}

/// All named tasks.
#[derive(Debug, Default)]
pub struct Tasks {
    all: Mutex<Vec<Weak<Task>>>,
    ids: AtomicU64,
    /// The runtimes beside the one that serves profiles.
    runtimes: Mutex<Vec<(&'static str, Handle)>>,
}

/// A future whose task is known. It is boxed, so that tokio's code for a task is compiled once.
pub struct Named<T> {
    task: Arc<Task>,
    inner: Pin<Box<dyn Future<Output = T> + Send>>,
}

fn nanos(d: Duration) -> u64 {
    u64::try_from(d.as_nanos()).unwrap_or(u64::MAX)
}

impl<T> Future for Named<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        let this = self.get_mut();
        let task = &*this.task;
        let from = nanos(task.began.elapsed());
        task.running.store(from + 1, Ordering::Relaxed);
        let poll = this.inner.as_mut().poll(cx);
        let to = nanos(task.began.elapsed());
        task.running.store(0, Ordering::Relaxed);
        task.last.store(to, Ordering::Relaxed);
        task.polls.fetch_add(1, Ordering::Relaxed);
        task.busy
            .fetch_add(to.saturating_sub(from), Ordering::Relaxed);
        poll
    }
}

impl Tasks {
    /// Lists a future under a name until it ends.
    pub fn named<T>(
        &self,
        name: &'static str,
        future: impl Future<Output = T> + Send + 'static,
    ) -> Named<T> {
        let id = self.ids.fetch_add(1, Ordering::Relaxed) + 1;
        let zero = || AtomicU64::new(0);
        let task = Arc::new(Task {
            id,
            name,
            began: Instant::now(),
            polls: zero(),
            busy: zero(),
            running: zero(),
            last: zero(),
        });
        let mut all = self.all.lock();
        all.retain(|t| t.strong_count() > 0);
        all.push(Arc::downgrade(&task));
        Named {
            task,
            inner: Box::pin(future),
        }
    }
    /// Lists the counters of another runtime.
    pub fn add_runtime(&self, name: &'static str, runtime: Handle) {
        self.runtimes.lock().push((name, runtime));
    }

    /// The named tasks that have not ended, and the added runtimes.
    pub fn lines(&self) -> Vec<Line> {
        let all: Vec<_> = self.all.lock().iter().filter_map(Weak::upgrade).collect();
        let mut lines: Vec<Line> = all.iter().map(|task| task.line()).collect();

        lines.extend(self.runtimes.lock().iter().map(|(name, runtime)| Line {
            path: vec!["runtime".into(), (*name).into()],
            state: "runs".into(),
            detail: counters(runtime),
        }));
        lines
    }
}

impl Task {
    fn line(&self) -> Line {
        let now = nanos(self.began.elapsed());
        let age = Duration::from_nanos;
        let state = match self.running.load(Ordering::Relaxed) {
            0 => format!(
                "waits for {:.1?}",
                age(now.saturating_sub(self.last.load(Ordering::Relaxed)))
            ),
            since => format!("runs for {:.1?}", age(now.saturating_sub(since - 1))),
        };
        let detail = format!(
            "task {}, {} polls, ran {:.1?} of {:.1?}",
            self.id,
            self.polls.load(Ordering::Relaxed),
            age(self.busy.load(Ordering::Relaxed)),
            age(now)
        );
        Line {
            path: vec!["task".into(), self.name.into()],
            state,
            detail,
        }
    }
}

fn runtime() -> String {
    Handle::try_current().map_or_else(
        |_| String::new(),
        |it| format!("runtime: {}\n", counters(&it)),
    )
}

/// A runtime's own counters.
fn counters(runtime: &Handle) -> String {
    let m = runtime.metrics();
    format!(
        "{} workers, {} tasks, {} of them in the common queue",
        m.num_workers(),
        m.num_alive_tasks(),
        m.global_queue_depth()
    )
}

/// Counts the lines by kind. With `each`, it prints a paragraph for each line instead.
pub fn text(lines: &[Line], each: bool) -> String {
    let mut out = format!(
        "{} tasks, streams and connections are known\n{}\n",
        lines.len(),
        runtime()
    );
    if each {
        for line in lines {
            writeln!(
                out,
                "{} [{}]:\n    {}\n",
                line.path.join(" "),
                line.state,
                line.detail
            )
            .ok();
        }
        return out;
    }
    let mut kinds: BTreeMap<String, usize> = BTreeMap::new();
    for line in lines {
        // Many of a kind have names that tell them apart last.
        let named = line.path.len() - usize::from(line.path.len() > 2);
        *kinds
            .entry(
                line.path
                    .iter()
                    .take(named)
                    .map(String::as_str)
                    .collect::<Vec<_>>()
                    .join(" "),
            )
            .or_default() += 1;
    }
    for (kind, n) in kinds {
        writeln!(out, "{n:>6} {kind}").ok();
    }
    out
}

/// Encodes the lines for pprof, each as a stack of names.
///
/// # Errors
/// The file cannot be written.
pub fn profile(lines: &[Line]) -> Result<Vec<u8>, ProfileError> {
    let mut profile = Builder::new(&[("goroutine", "count")]);
    profile.period(
        ("goroutine", "count"),
        1,
        std::time::SystemTime::now(),
        Duration::ZERO,
    );
    for line in lines {
        let stack: Vec<_> = line
            .path
            .iter()
            .rev()
            .map(|name| {
                vec![Symbol {
                    name: name.clone(),
                    ..Symbol::default()
                }]
            })
            .collect();
        profile.sample(&stack, vec![1], &[("state", &line.state)]);
    }
    profile.finish().map_err(ProfileError::Write)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn tasks_are_listed_until_they_end() {
        let tasks = Tasks::default();
        let (tell, told) = tokio::sync::oneshot::channel::<()>();
        let one = tokio::spawn(tasks.named("one", async move { told.await.ok() }));
        let never = tasks.named("never polled", std::future::ready(()));
        tokio::task::yield_now().await;
        let lines = tasks.lines();
        assert_eq!(
            lines.iter().map(|l| l.path.join("/")).collect::<Vec<_>>(),
            ["task/one", "task/never polled"]
        );
        assert!(
            lines[0].state.starts_with("waits for") && lines[0].detail.contains("1 polls"),
            "{lines:?}"
        );
        drop(never);
        tell.send(()).unwrap();
        one.await.unwrap();
        assert_eq!(tasks.lines(), []);
    }

    #[test]
    fn text_counts_or_lists() {
        let line = |path: &[&str]| Line {
            path: path.iter().map(|p| (*p).to_owned()).collect(),
            state: "waits".into(),
            detail: "d".into(),
        };
        let lines = [
            line(&["task", "reconcile"]),
            line(&["stream", "ads", "default.a"]),
            line(&["stream", "ads", "default.b"]),
        ];
        let counted = text(&lines, false);
        assert!(
            counted.starts_with("3 tasks")
                && counted.contains("     2 stream ads\n")
                && counted.contains("     1 task reconcile\n"),
            "{counted}"
        );
        assert!(text(&lines, true).contains("stream ads default.b [waits]:\n    d\n"));
        assert!(!profile(&lines).unwrap().is_empty());
    }
}
