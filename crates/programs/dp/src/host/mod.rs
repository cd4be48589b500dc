//! This process's own files, descriptors and privileges, which all other folders use.
//!
//! It may create files, sockets and FIFOs where its caller says. It opens no connection and starts
//! no process.

pub mod descriptors;
pub mod lasting;
pub mod privileges;
pub mod sockets;
pub mod workdir;
