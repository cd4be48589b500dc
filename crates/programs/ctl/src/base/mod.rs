//! What the commands share: the connection to a control plane, the configuration file, common
//! arguments and output. Nothing here imports a command.

pub mod args;
pub mod batch;
pub mod claims;
pub mod client;
pub mod config;
pub mod confirmed;
pub mod consent;
pub mod drains;
pub mod effect;
pub mod exit;
pub mod fields;
pub mod input;
pub mod inventory;
pub mod lenient;
pub mod names;
pub mod output;
pub mod pages;
pub mod preview;
pub mod progress;
pub mod rollout;
pub mod schema;
pub mod selector;
pub mod server_config;
pub mod table;
pub mod typed;
