//! Derives from the permissions which services a client may reach
//! (`experimental.autoReachableServices`).
//!
//! A service is left out for a client only if every inbound that a call to it can arrive at is
//! known to deny every such call. Everything else is kept: inbounds that accept plain text,
//! services whose permissions another zone knows, and conditions that depend on the request.
//!
//! - `permission` reads one policy as items about the names in a client's certificate.
//! - `inbounds` finds the permissions that guard an inbound.
//! - `routes` finds the services to which routes send the calls for another service.
//! - `graph` holds the guards of every service of a mesh, and updates those that a change affects.
//! - `table` indexes them by the names of clients.

mod graph;
mod inbounds;
mod permission;
mod routes;
mod table;

pub use graph::{Delta, Graph};
pub use permission::{ItemClients, SPIFFE, TAG, certificate_names};
pub use table::{Kept, Table};

use ikada_model::{Kind, Resource};
use std::{collections::HashSet, sync::Arc};

/// A destination that can have a virtual address.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Service {
    /// The kind of its resource. A legacy service has none.
    pub kind: Option<Kind>,
    /// The name of its resource, or its `kuma.io/service`.
    pub name: Arc<str>,
}

impl Service {
    fn legacy(name: &str) -> Service {
        Service {
            kind: None,
            name: name.into(),
        }
    }

    fn of(resource: &Resource) -> Service {
        Service {
            kind: Some(resource.kind()),
            name: resource.key.name.clone(),
        }
    }
}

/// The clients that keep a service.
#[derive(Clone, Debug, PartialEq)]
enum Audience {
    Everyone,
    /// Those that at least one of these guards may allow.
    Allowed(HashSet<inbounds::Guard>),
}

impl Audience {
    /// A guard of `None` is an inbound that any client may be able to call.
    fn of(guards: impl IntoIterator<Item = Option<inbounds::Guard>>) -> Audience {
        guards
            .into_iter()
            .collect::<Option<_>>()
            .map_or(Audience::Everyone, Audience::Allowed)
    }

    fn guards(&self) -> impl Iterator<Item = &inbounds::Guard> {
        let guards = match self {
            Audience::Everyone => None,
            Audience::Allowed(guards) => Some(guards),
        };
        guards.into_iter().flatten()
    }
}
