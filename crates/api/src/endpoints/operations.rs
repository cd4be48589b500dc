//! Checks and migrations.

use crate::{
    base::{auth::Action, endpoint::Endpoint, permission::Permission},
    handlers::{control_plane::check, writes::import},
};

const ADMIN: Permission = Permission::Do(Action::Cluster);

pub(super) fn rows() -> Vec<Endpoint> {
    vec![
        Endpoint::get("/_check", ADMIN, check::answer)
            .doc("getCheck", "Checks the cluster, its zones, proxies and policies. Each finding has its fix. It works without a quorum."),
        Endpoint::get("/cluster/storage", ADMIN, check::storage)
            .doc("listStorage", "Lists the disk and the backups of each member that answers. It works without a quorum."),
        Endpoint::post("/_import", ADMIN, import::answer)
            .doc("importResources", "Stores resources of another control plane in one write, with their labels, times and virtual IPs.")
            .body_limit(4 << 20)
            .title(import::TITLE),
    ]
}
