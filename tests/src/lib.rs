//! Code that the end-to-end tests and the demos share. It starts real programs.

pub mod apps;
pub mod collector;
pub mod demo;
pub mod machines;
pub mod process;
pub mod recordings;
pub mod shop;
pub mod stock;
pub mod streams;
pub mod zones;
