//! The threads that serve the connections of proxies.
//!
//! A tokio runtime runs its tasks in turn. When thousands of proxies connect at once, one turn
//! takes seconds, and a message of Raft needs several. With threads of their own for the proxies,
//! the kernel lets Raft and the API run at once.

use anyhow::{Context, Result};
use tokio::runtime::{Builder, Handle, Runtime};

/// Its tasks are cancelled when it is dropped.
pub(super) struct ProxyRuntime {
    runtime: Option<Runtime>,
    pub(super) handle: Handle,
}

impl ProxyRuntime {
    pub(super) fn start() -> Result<ProxyRuntime> {
        let mut builder = Builder::new_multi_thread();
        #[cfg(feature = "jemalloc")]
        builder.on_thread_start(crate::arenas::assign_to_threads());
        let runtime = builder
            .worker_threads(Handle::current().metrics().num_workers())
            .thread_name("ikada-proxies")
            .enable_all()
            .build()
            .context("cannot start the threads that serve proxies")?;

        Ok(ProxyRuntime {
            handle: runtime.handle().clone(),
            runtime: Some(runtime),
        })
    }
}

impl Drop for ProxyRuntime {
    fn drop(&mut self) {
        // Its owner is a task of the other runtime, which must not block.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
