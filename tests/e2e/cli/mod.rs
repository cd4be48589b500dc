//! `ikadactl` in daily work, GitOps and operations.

mod daily_work;
mod gitops;
mod operations;
mod upgrade;
