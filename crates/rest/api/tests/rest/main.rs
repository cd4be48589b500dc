//! The API from outside: through its router over a store in memory, and over a socket.

mod access;
mod cluster;
mod common;
mod consistency;
mod corpus;
mod events;
mod history;
mod inspect;
mod kubernetes_owned;
mod later_changes;
mod live;
mod login;
mod membership;
mod memory;
mod observed;
mod openapi;
mod previews;
mod protection;
mod proxy_lists;
mod quota;
mod rbac;
mod releases;
mod requests;
mod role_limits;
mod routes;
mod service_map;
mod shares;
mod socket;
mod stale_zones;
mod top;
mod unusable;
mod walk;
mod watch;
mod watched;

use ikada_rego_evaluator as _;
