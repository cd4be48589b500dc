//! Atomic writes, the version history and rollbacks.

use crate::{
    base::{
        auth::Action,
        endpoint::{Endpoint, Param, Values},
        error::title,
        interest::Watches,
        permission::Permission,
    },
    handlers::{
        reads::versions,
        writes::{batch, rollback, rollout, watched},
    },
};
use ikada_model::{Kind, kinds::access::Access};

pub(super) fn rows() -> Vec<Endpoint> {
    vec![
        Endpoint::post("/_batch", Permission::PerItem(None), batch::post)
            .denied_as(Access::Update)
            .body_limit(batch::MAX_BODY)
            .doc(
                "applyBatch",
                "Writes and deletes several resources atomically. The caller needs the permission \
                 for each of them.",
            ),
        Endpoint::post("/_batch/watch", Permission::PerItem(None), watched::post)
            .denied_as(Access::Update)
            .body_limit(batch::MAX_BODY)
            .dialing_out()
            .doc(
                "applyWatchedBatch",
                "Writes a batch, compares the affected calls with the time before, and rolls it \
                 back if asked to. Each server-sent event has the whole state. Once the batch is \
                 written, the node finishes the watch even if the client leaves.",
            ),
        Endpoint::post("/_rollback", Permission::PerItem(None), rollback::post)
            .denied_as(Access::Update)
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
        ])
        .doc(
            "getRollout",
            "Lists the proxies of all nodes that a write affects and that have not acknowledged \
             it. A global asks its zones.",
        ),
    ]
}
