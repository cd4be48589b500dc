//! The table of endpoints. To add one, write its handler and add a row to the file of its area.

mod auth;
mod cluster;
mod explain;
mod history;
mod inspection;
mod operations;
mod resources;
mod system;
mod tokens;
mod zone;

use crate::base::endpoint::Endpoint;
use std::sync::OnceLock;

/// The rows of one area.
pub struct Area {
    /// The tag of its operations in the OpenAPI document.
    pub name: &'static str,
    /// Its rows.
    pub rows: Vec<Endpoint>,
}

fn build_table() -> Vec<Area> {
    let area = |name, rows| Area { name, rows };
    let about_zones = |rows: Vec<Endpoint>| rows.into_iter().map(Endpoint::about_zones).collect();
    vec![
        area("Resources", resources::rows()),
        area("History", history::rows()),
        area("Inspection", about_zones(inspection::rows())),
        area("Explanation", about_zones(explain::rows())),
        area("System", system::rows()),
        area("Access", auth::rows()),
        area("Tokens", tokens::rows()),
        area("Cluster", cluster::rows()),
        area("Operations", operations::rows()),
        area("Zone", zone::rows()),
    ]
}

/// The table, by area.
pub fn areas() -> &'static [Area] {
    // A `LazyLock` would compile every handler into the unit tests, which do not use the table.
    static TABLE: OnceLock<Vec<Area>> = OnceLock::new();
    TABLE.get_or_init(build_table)
}

/// Every endpoint.
pub fn all() -> impl Iterator<Item = &'static Endpoint> {
    areas().iter().flat_map(|area| &area.rows)
}
