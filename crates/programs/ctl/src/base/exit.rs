//! The exit codes that several commands share. An error exits with 1.

/// The answer is no, or something would change.
pub const NO: u8 = 2;
/// Ikada cannot know the answer.
pub const UNKNOWN: u8 = 3;
/// The arguments are wrong. This is `EX_USAGE` of `sysexits.h`, and no result has it.
pub const USAGE: u8 = 64;
