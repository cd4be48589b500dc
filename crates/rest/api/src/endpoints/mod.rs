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
use std::sync::LazyLock;

/// The rows of one area.
pub struct Area {
    /// The tag of its operations in the OpenAPI document.
    pub name: &'static str,
    /// Its rows.
    pub rows: Vec<Endpoint>,
}

static TABLE: LazyLock<Vec<Area>> = LazyLock::new(|| {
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
});

/// The table, by area.
pub fn areas() -> &'static [Area] {
    &TABLE
}

/// Every endpoint.
pub fn all() -> impl Iterator<Item = &'static Endpoint> {
    areas().iter().flat_map(|area| &area.rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::{audit::is_recorded_when_allowed, auth::Action, permission::Permission};
    use http::Method;

    /// A new read of administrators must be added here or to `STATUS_PAGES` in `base/audit.rs`.
    #[test]
    fn the_reads_of_administrators_are_recorded_unless_they_are_polled() {
        let reads = all().filter(|row| {
            row.method == Method::GET && matches!(row.permission, Permission::Do(Action::Cluster))
        });
        let mut recorded: Vec<&str> = reads
            .map(|row| row.path)
            .filter(|path| is_recorded_when_allowed(&Action::Cluster, &Method::GET, path))
            .collect();
        recorded.sort_unstable();
        assert_eq!(
            recorded,
            [
                "/cluster/join-tokens",
                "/cluster/snapshot",
                "/zone/export",
                "/zone/synced"
            ]
        );
    }
}
