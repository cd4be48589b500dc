//! `ikadactl` as a process against the real API over a store in memory.

mod atomic_apply;
mod confirmation;
mod conversion;
mod corpus;
mod everyday;
mod exit_codes;
mod kubernetes;
mod plain_text;
mod policy_warnings;
mod previews;
#[cfg(unix)]
mod progress;
mod support;
mod upgrade;
