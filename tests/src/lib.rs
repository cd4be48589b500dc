//! Code that the end-to-end tests and the demos share: it starts real programs and reads the
//! conformance corpus.

pub mod apps;
pub mod collector;
pub mod corpus;
pub mod demo;
pub mod functions;
pub mod kubernetes;
pub mod machines;
pub mod process;
pub mod recordings;
pub mod shop;
pub mod stock;
pub mod streams;
pub mod zones;
