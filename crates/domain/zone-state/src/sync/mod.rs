//! The rules of the sync: which resources leave a control plane, in which form, and for whom.
//!
//! `ikada-kds` sends by these rules, and [`view`] runs the same code to tell what a zone has. No
//! other code may decide what is synced.

pub mod adapt;
pub mod canonical;
pub mod export;
pub mod forms;
pub mod instances;
pub mod item;
pub mod plain_text;
pub mod preview;
pub mod reader;
pub mod rules;
pub mod tunnels;
pub mod view;
pub mod withheld;
