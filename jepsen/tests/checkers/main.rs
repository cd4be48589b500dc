//! Tests of the history checkers.

mod brute;
mod harm;
mod mesh;
mod samples;
