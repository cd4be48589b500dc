//! Runs Rego in workers: child processes whose time and memory the kernel limits.
//!
//! A proxy keeps workers in its [`Programs`]. All others reach them through the functions of
//! `ikada-rego`. The language itself is in `ikada-rego-evaluator`, which implements
//! [`RegoEvaluator`].

mod limits;
mod programs;
mod runner;
mod trial;
mod worker;

pub use programs::Programs;
pub use worker::{
    Question, RegoEvaluator, Suspension, serve_or_install, suspend_workers, thread_time,
};
