//! Tests of certificates and tokens through the public interface.

mod certificates;
mod tokens;
