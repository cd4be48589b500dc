//! Generates a proxy's Envoy resources from a `World`, and renders them as JSON.
//!
//! It reads no clock, environment, randomness or files. The same world and proxy give the same bytes in every process, so a resource's
//! [`Generated::version`] is the same on every node.
//!
//! - `context`: the inputs and outputs of generation.
//! - `sidecar`: the resources of a sidecar, and the order in which they are generated.
//! - `ingress`, `egress`: the resources of zone proxies. `zone_proxy` has what they share.
//! - `policies`: applies each kind of policy to the generated resources.
//! - `destination`: resolves outbounds to services and endpoints.
//! - `memo`: caches results that proxies share, and tracks the inputs of each.
//! - `wire`: builds and encodes Envoy's messages.
//! - `native`: validates Envoy resources that users write.
//! - `budget`: limits what generating one proxy may take. `trial` applies the limits to a policy that is being written.

pub mod bootstrap;
mod budget;
mod context;
mod destination;
pub mod dump;
mod egress;
mod ingress;
mod memo;
pub mod native;
mod policies;
mod sidecar;
pub mod trial;
mod versions;
mod wire;
mod zone_listeners;
mod zone_proxy;

pub use context::{GenerateError, Generated, ProxyContext, ProxyMetadata, ProxySecrets, Settings, TransparentProxyMetadata, type_urls};
pub use destination::{assignments::Assignments, security::EGRESS_SERVICE};
pub use egress::credentials::{CredentialsFlaw, credentials_flaw};
pub use ikada_policy::budget::Limits as Budget;
pub use memo::{
    Memo,
    reach::{Reach, Read, Reads},
    zones::{changed_offers, moves_zone_proxy, zone_proxy_addresses},
};
pub use policies::{POLICIES, Policy, older::OLDER_POLICIES, proxy_patch::apply_modifications};
pub use sidecar::{
    generate::{Generation, generate, generate_base, generate_shared, generate_traced, match_shared},
    view::{config_view, json_patch_diff},
};
pub use versions::version_warnings;
pub use wire::{encode, json};
pub use zone_proxy::subsets::ROUTE_KINDS;
