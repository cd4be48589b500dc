//! `ikadactl` in daily work, GitOps and operations.

mod daily_work;
mod dry_runs;
mod gitops;
mod operations;
mod upgrade;
