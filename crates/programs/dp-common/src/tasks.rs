//! Background tasks that end with their owner.

use futures::future::BoxFuture;
use tokio::task::JoinSet;
use tracing::Instrument;

/// Tasks that are aborted when this value is dropped.
///
/// Their futures are boxed, because tokio's code for a task is compiled again for each type.
#[derive(Default)]
pub struct TaskSet(JoinSet<()>);

impl TaskSet {
    /// The task runs in the current span.
    pub fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(Box::pin(task));
    }

    fn spawn_boxed(&mut self, task: BoxFuture<'static, ()>) {
        self.0.spawn(task.in_current_span());
    }

    /// Aborts the tasks, and waits until they have ended.
    pub async fn shutdown(&mut self) {
        self.0.shutdown().await;
    }
}
