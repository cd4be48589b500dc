//! Migration from Kuma, and comparison with its recorded answers.

mod forms;
mod joining;
pub mod migration;
mod recordings;
mod releases;
mod semantics;
