//! The administration of the Raft cluster.

use crate::{
    base::{auth::Action, cluster_admin::TITLE, endpoint::Endpoint, permission::Permission},
    handlers::{control_plane::cluster, security::cluster_keys},
};

const ADMIN: Permission = Permission::Do(Action::Cluster);

pub(super) fn rows() -> Vec<Endpoint> {
    let rows = [
        Endpoint::get("/cluster", ADMIN, cluster::status).doc(
            "getCluster",
            "Gets the state of the cluster and of each member.",
        ),
        Endpoint::get("/cluster/members", ADMIN, cluster::members)
            .doc("listMembers", "Lists the members of the cluster."),
        Endpoint::post("/cluster/members/{id}:promote", ADMIN, cluster::promote)
            .doc("promoteMember", "Makes a learner a voter."),
        Endpoint::post("/cluster/members/{id}:remove", ADMIN, cluster::remove)
            .doc("removeMember", "Removes a member permanently."),
        Endpoint::get("/cluster/join-tokens", ADMIN, cluster::join_tokens).doc(
            "listJoinTokens",
            "Lists the join tokens, without their secrets.",
        ),
        Endpoint::post("/cluster/join-tokens", ADMIN, cluster::create_join_token)
            .doc("createJoinToken", "Creates a token with which nodes join."),
        Endpoint::delete(
            "/cluster/join-tokens/{id}",
            ADMIN,
            cluster::revoke_join_token,
        )
        .doc("revokeJoinToken", "Revokes a join token."),
        Endpoint::post("/cluster/transfer-leader", ADMIN, cluster::transfer_leader)
            .doc("transferLeader", "Makes another voter the leader."),
        Endpoint::get("/cluster/snapshot", ADMIN, cluster::snapshot).doc(
            "getSnapshot",
            "Downloads a backup of the cluster. With `Ikada-Read: stale` it needs no quorum.",
        ),
        Endpoint::post("/cluster/tune", ADMIN, cluster::tune).doc(
            "tuneCluster",
            "Measures the cluster and proposes Raft settings.",
        ),
        Endpoint::delete("/cluster/tune", ADMIN, cluster::untune).doc(
            "untuneCluster",
            "Removes the Raft settings that were applied.",
        ),
        Endpoint::post("/cluster/adopt-ca", ADMIN, cluster::adopt_ca).doc(
            "adoptClusterCa",
            "Makes every node serve certificates of one CA.",
        ),
        Endpoint::get("/cluster/keys", ADMIN, cluster_keys::status).doc(
            "getClusterKeys",
            "Gets the progress of the rotation of the cluster's keys, and who cannot follow one.",
        ),
        Endpoint::post("/cluster/keys", ADMIN, cluster_keys::step).doc(
            "rotateClusterKeys",
            "Takes one step of the rotation of the cluster's keys.",
        ),
    ];
    rows.into_iter().map(|row| row.title(TITLE)).collect()
}
