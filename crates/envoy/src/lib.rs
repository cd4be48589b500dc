//! World + proxy → Envoy resources, and their JSON form.
//!
//! Pure: reads no clock, environment, randomness or files. The same world and proxy give byte-identical resources in every process, so a
//! resource's [`Generated::version`] is the same on every node (reference: Kuma 2.14.3 data-plane contract, §5).
//!
//! - `context`: what a generation takes and gives.
//! - `sidecar`: what a proxy of this type gets, and in which order it is made.
//! - `ingress`, `egress`: the same of zone proxies; `zone_proxy`: what both have.
//! - `policies`: what applies to it and how that edits what was made.
//! - `destination`: where outbounds lead, and the endpoints there.
//! - `memo`: what proxies have in common, and what it was made from.
//! - `wire`: Envoy's messages.
//! - `native`: checks of those that people write.

pub mod bootstrap;
mod context;
mod destination;
pub mod dump;
mod egress;
mod ingress;
mod memo;
pub mod native;
mod policies;
mod sidecar;
mod wire;
mod zone_listeners;
mod zone_proxy;

pub use context::{GenerateError, Generated, ProxyContext, ProxyMetadata, ProxySecrets, Settings, TransparentProxyMetadata, type_urls};
pub use destination::{assignments::Assignments, security::EGRESS_SERVICE};
pub use egress::credentials::{CredentialsFlaw, credentials_flaw};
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
pub use wire::{encode, json};
pub use zone_proxy::subsets::ROUTE_KINDS;
