//! Tests of matching and merging through the public interface.

mod gateway_prefixes;
mod properties;
mod reference;
