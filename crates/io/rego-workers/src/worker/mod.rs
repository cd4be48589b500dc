//! The child processes that compile and evaluate.
//!
//! A worker is this same program, started again. `child` takes it over before `main`, and `os` has
//! the kernel end it when it exceeds a limit. The parent talks to it through a [`Worker`], and
//! keeps it in [`Idle`] between two orders.

mod child;
mod idle;
#[cfg_attr(not(target_os = "linux"), path = "other_os.rs")]
mod os;
mod parent;
mod process;
mod protocol;

pub use child::{RegoEvaluator, serve_or_install};
pub(crate) use idle::Idle;
pub use os::thread_time;
pub(crate) use parent::{CompileFailure, Worker};
pub use process::{Suspension, suspend_workers};
pub use protocol::Question;
