//! Atomic writes, the version history, rollbacks and events.

use crate::{
    base::{
        auth::Action,
        endpoint::{Cost, Endpoint, Param, Values},
        error::title,
        interest::Watches,
        permission::Permission,
    },
    handlers::{
        reads::{events, versions},
        writes::{batch, rollback, rollout, watched},
    },
};
use ikada_model::{Kind, kinds::access::Access};

pub(super) fn rows() -> Vec<Endpoint> {
    vec![
        Endpoint::post("/_batch", Permission::PerItem(None), batch::post)
            .batch_at(2)
            .denied_as(Access::Update)
            .query(&[batch::PREVIEW_ID, batch::IN_PARTS, batch::FORECAST])
            .doc(
                "applyBatch",
                "Writes and deletes several resources atomically. The caller needs the permission \
                 for each of them.",
            ),
        Endpoint::post("/_batch/watch", Permission::PerItem(None), watched::post)
            .batch_at(3)
            .denied_as(Access::Update)
            .dialing_out()
            .query(&[batch::PREVIEW_ID])
            .doc(
                "applyWatchedBatch",
                "Writes a batch, compares the affected calls with the time before, and rolls it \
                 back if asked to. Each server-sent event has the whole state. Once the batch is \
                 written, the node finishes the watch even if the client leaves.",
            ),
        Endpoint::post("/_rollback", Permission::PerItem(None), rollback::post)
            .denied_as(Access::Update)
            .query(&[batch::PREVIEW_ID, batch::IN_PARTS])
            .doc(
                "rollBack",
                "Returns a resource or a mesh to an earlier revision, in one atomic write. The \
                 status is 410 if the history no longer covers it.",
            ),
        Endpoint::view(
            "/_history",
            Permission::PerItem(None),
            Watches::Mesh,
            versions::list,
        )
        .title(title::LIST)
        .query(&[
            Param::text(
                "mesh",
                "Lists only the changes of this mesh and of the resources in it.",
            ),
            Param::text(
                "type",
                "Lists only the changes of this type, such as `MeshTimeout`.",
            ),
            Param::text(
                "name",
                "Lists only the changes of resources with this name.",
            ),
            Param::number("before", "Lists only the changes before this revision."),
            Param::new(
                "size",
                Values::Number(1, 1000),
                "The number of changes on a page. The default is 100.",
            ),
            Param::flag(
                "content",
                "Adds each resource as it was before and after the change.",
            ),
        ])
        .doc(
            "listHistory",
            "Lists recent changes of policies, newest first, with their author, time and revision.",
        ),
        Endpoint::view(
            "/_events",
            Permission::PerItem(None),
            Watches::Nothing,
            events::list,
        )
        .cost(Cost::Large)
        .title(title::LIST)
        .query(&[
            Param::text(
                "since",
                "Lists only what happened since a time in RFC 3339, or in a last period such as \
                 `15m`.",
            ),
            Param::text("mesh", "Leaves out the events of other meshes."),
            Param::text("zone", "Lists only the events of this zone."),
            Param::text(
                "name",
                "Lists only the events about resources with this name.",
            ),
            Param::new(
                "kind",
                Values::Texts,
                "Lists only the events of these kinds, such as `proxy-rejected`.",
            ),
            Param::new(
                "size",
                Values::Number(1, 1000),
                "The number of events. The default is 100.",
            ),
        ])
        .doc(
            "listEvents",
            "Lists rejected proxies, ingresses, egresses and zones that came or went, elections \
             and revisions, newest first. A global has the events of its zones. It works without \
             a quorum, and says what is missing.",
        ),
        Endpoint::get(
            "/_rollout",
            Permission::Do(Action::list(Kind::Dataplane, None)),
            rollout::get,
        )
        .query(&[
            Param::number("revision", "The revision of a write.").required(),
            Param::text(
                "meshes",
                "The meshes that the write changed, separated by commas. The default is all.",
            ),
            Param::number(
                "since",
                "The revision at which the wait began. Selected proxies that were deleted after \
                 it count as unconfirmed.",
            ),
            Param::text(
                "confirm",
                "Asks whether all proxies that these resources select have confirmed the \
                 revision. Give up to 16 as TYPE/MESH/NAME, separated by commas, or * for all \
                 proxies of the meshes.",
            ),
        ])
        .doc(
            "getRollout",
            "Lists the proxies of all nodes that a write affects and that have not acknowledged \
             it. A global asks its zones.",
        ),
    ]
}
