//! Tests of certificates and tokens through the public interface.

mod certificates;
mod listeners;
mod tokens;
