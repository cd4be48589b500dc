//! Compiles and evaluates Rego.
