//! Tests of matching and merging through the public interface.

mod properties;
mod reference;
