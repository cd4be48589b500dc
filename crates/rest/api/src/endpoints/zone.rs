//! The link between a zone and its global.

use crate::{
    base::{
        auth::Action,
        endpoint::{Endpoint, Param},
        permission::Permission,
    },
    handlers::{
        writes::batch::PREVIEW_ID,
        zone::{errors::TITLE, membership},
    },
};

const ADMIN: Permission = Permission::Do(Action::Cluster);

pub(super) fn rows() -> Vec<Endpoint> {
    let rows = [
        Endpoint::get("/zone", ADMIN, membership::get_status).doc(
            "getZoneLink",
            "Says whether this zone is a member of a global.",
        ),
        Endpoint::get("/zone/export", ADMIN, membership::get_export).doc(
            "exportZone",
            "Gets the resources that joining a global can affect.",
        ),
        Endpoint::post("/zone/probe", ADMIN, membership::post_probe)
            .dialing_out()
            .doc(
                "probeGlobal",
                "Tests the connection to a global before joining it.",
            ),
        Endpoint::post("/zone/join", ADMIN, membership::post_join)
            .dialing_out()
            .query(&[Param::flag(
                "deleteMissing",
                "Deletes the zone's meshes, legacy policies and ExternalServices that the global \
                 lacks. By default they stay until `POST /zone/confirm`.",
            )])
            .doc("joinGlobal", "Makes this zone a member of a global."),
        Endpoint::post("/zone/leave", ADMIN, membership::post_leave).doc(
            "leaveGlobal",
            "Makes this zone standalone. It keeps its resources.",
        ),
        Endpoint::post("/zone/confirm", ADMIN, membership::post_confirm)
            .query(&[PREVIEW_ID])
            .doc(
                "confirmSync",
                "Accepts the changes that zone sync holds back, and lists what they delete or \
                 replace. It fails if that could be a mesh with Dataplanes.",
            ),
        Endpoint::get("/zone/synced", ADMIN, membership::get_synced).doc(
            "listSynced",
            "Gets the global's resources as this control plane has them.",
        ),
        Endpoint::post("/zone/restore", ADMIN, membership::post_restore)
            .resources_at(2)
            .body_limit(8 << 20)
            .doc(
                "restoreGlobal",
                "Writes a zone's copies to its global, in one command.",
            ),
    ];
    rows.into_iter().map(|row| row.title(TITLE)).collect()
}
