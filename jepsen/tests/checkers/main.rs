//! Tests of the history checkers.

mod brute;
mod mesh;
mod samples;
