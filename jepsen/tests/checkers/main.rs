//! Tests of the history checkers.

mod brute;
mod samples;
