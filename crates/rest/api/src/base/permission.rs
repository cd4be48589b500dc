//! What an endpoint demands of its callers.

use crate::base::{
    auth::{Action, Verb},
    backends::EnvoyPage,
    call::Call,
    error::ApiError,
    interest::Watches,
    path::Target,
    require::{check_writable, require_mesh},
};
use ikada_model::Kind;

/// The permission of an endpoint. The router asks for it before it reads the body or calls the
/// handler.
#[derive(Clone, Copy, Debug)]
pub enum Permission {
    /// Anybody may call it, also when the API is closed. A token is ignored, even an invalid one.
    Unauthenticated,
    /// Anybody may call it, also when the API is closed. A token must be valid.
    Public,
    /// Reading the resource of the path.
    Get,
    /// Listing the kind of the path. The handler leaves out what the caller may not read.
    List,
    /// Writing the resource of the path. The handler must then ask for an [`Action::Write`].
    Put,
    /// Deleting the resource of the path. The handler must then ask for an [`Action::Write`].
    Delete,
    /// Seeing this page of the Envoy of the path's proxy.
    Envoy(EnvoyPage),
    /// One action that does not depend on the request.
    Do(Action<'static>),
    /// Each of the actions that the function derives from the path.
    All(fn(&Target) -> Vec<Action<'_>>),
    /// The action, if there is one, and then whatever the handler finds in the body or the query.
    /// The request can neither write nor succeed until the handler has asked.
    PerItem(Option<Action<'static>>),
}

impl Permission {
    /// Whether the endpoint stays open when anonymous access is off.
    pub fn is_open(self) -> bool {
        matches!(self, Permission::Unauthenticated | Permission::Public)
    }

    /// What a request is recorded as when it is denied before its permission is checked.
    pub(crate) fn first_action(self, target: &Target) -> Action<'_> {
        let (kind, mesh, name) = target.id();
        let on_resource = |verb| Action::Resource {
            verb,
            kind,
            mesh: Some(mesh),
            name: Some(name),
        };
        match self {
            Permission::Get => on_resource(Verb::Get),
            Permission::List => on_resource(Verb::List),
            Permission::Put => on_resource(Verb::Put),
            Permission::Delete => on_resource(Verb::Delete),
            Permission::Envoy(page) => Action::envoy(page, kind, mesh, name),
            Permission::Do(action) | Permission::PerItem(Some(action)) => action,
            Permission::All(actions) => actions(target).first().copied().unwrap_or(Action::Catalog),
            Permission::Unauthenticated | Permission::Public | Permission::PerItem(None) => {
                Action::Catalog
            }
        }
    }

    pub(crate) fn require(self, call: &Call) -> Result<(), ApiError> {
        let caller = &call.caller;
        let target = &call.target;
        let (kind, mesh, name) = target.id();
        let read = |action| {
            // As in Kuma, a missing mesh is reported before the refusal to show its Secrets.
            let is_mesh_first = || {
                kind.descriptor().admin_only
                    && !mesh.is_empty()
                    && caller.reads_all(Kind::Mesh, None)
            };
            caller.require(action).map_err(|denied| {
                require_mesh(&call.world(), kind, mesh)
                    .err()
                    .filter(|_| is_mesh_first())
                    .unwrap_or(denied)
            })?;
            // An answer that depends on the whole mesh can reveal any part of it.
            if matches!(call.endpoint.watches, Watches::Mesh) {
                caller.require(Action::Inspect {
                    mesh: target.one_mesh(),
                })
            } else {
                Ok(())
            }
        };
        match self {
            Permission::Unauthenticated | Permission::Public => Ok(()),
            Permission::Get => read(Action::get(kind, mesh, name)),
            Permission::List => read(Action::list(kind, target.one_mesh())),
            Permission::Envoy(page) => caller.require(Action::envoy(page, kind, mesh, name)),
            Permission::Do(action) => caller.require(action),
            Permission::All(actions) => actions(target)
                .into_iter()
                .try_for_each(|action| caller.require(action)),
            Permission::Put | Permission::Delete => {
                check_writable(&call.state, kind)?;
                let key = target.key();
                caller.require(if matches!(self, Permission::Put) {
                    Action::put(&key)
                } else {
                    Action::delete(&key)
                })?;
                caller.leave_to_handler();
                Ok(())
            }
            Permission::PerItem(first) => {
                first.map_or(Ok(()), |action| caller.require(action))?;
                caller.leave_to_handler();
                Ok(())
            }
        }
    }
}
