//! What is around the work of a request: a panic is an answer and not a dropped connection, and a
//! write goes on when its client leaves.
//!
//! A task for each request would do both, at the price of two turns in the scheduler's queue.

use crate::base::error::ApiError;
use axum::response::{IntoResponse, Response};
use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    pin::Pin,
    task::{Context, Poll},
};
use tokio::runtime::Handle;

type Work = Pin<Box<dyn Future<Output = Response> + Send>>;

/// The answer that some work comes to.
pub struct Guarded {
    /// `None` when it has ended.
    work: Option<Work>,
    /// It is finished by a task of its own when nobody waits for it any more. Otherwise it ends
    /// then.
    goes_on: bool,
}

impl Guarded {
    /// Of work that has not begun.
    pub fn new(work: Work, goes_on: bool) -> Self {
        Guarded {
            work: Some(work),
            goes_on,
        }
    }
}

impl Future for Guarded {
    type Output = Response;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Response> {
        let Some(mut work) = self.work.take() else {
            return Poll::Pending;
        };
        match catch_unwind(AssertUnwindSafe(|| work.as_mut().poll(cx))) {
            Ok(Poll::Pending) => {
                self.work = Some(work);
                Poll::Pending
            }
            Ok(ready) => ready,
            Err(panic) => {
                let text = panic
                    .downcast_ref::<String>()
                    .map(String::as_str)
                    .or_else(|| panic.downcast_ref::<&str>().copied());
                Poll::Ready(
                    ApiError::internal(
                        "Internal Server Error",
                        format!("panicked: {}", text.unwrap_or("no message")),
                    )
                    .into_response(),
                )
            }
        }
    }
}

impl Drop for Guarded {
    fn drop(&mut self) {
        if let Some(rest) = self.work.take().filter(|_| self.goes_on)
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(rest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::oneshot;

    #[tokio::test]
    async fn a_panic_is_an_answer() {
        let work = async {
            tokio::task::yield_now().await;
            panic!("a defect")
        };
        assert_eq!(Guarded::new(Box::pin(work), true).await.status(), 500);
    }

    #[tokio::test]
    async fn only_a_write_outlives_its_client() {
        for goes_on in [true, false] {
            let (go, wait) = oneshot::channel::<()>();
            let (end, ended) = oneshot::channel();
            let work = async move {
                let _ = wait.await;
                let _ = end.send(());
                Response::default()
            };
            let mut guarded = Guarded::new(Box::pin(work), goes_on);
            assert!(
                Pin::new(&mut guarded)
                    .poll(&mut Context::from_waker(std::task::Waker::noop()))
                    .is_pending()
            );
            drop(guarded);
            drop(go);
            assert_eq!(ended.await.is_ok(), goes_on);
        }
    }
}
