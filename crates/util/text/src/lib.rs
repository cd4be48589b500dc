//! Decodes the text that people give to a program, and escapes the text that it shows them.

pub mod encoding;
pub mod escape;
pub mod pem;
