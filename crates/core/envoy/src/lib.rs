//! Generates a proxy's Envoy resources from a `World`, and renders them as JSON.
//!
//! It reads no clock, environment, randomness or files. The same world and proxy give the same
//! bytes in every process, so a resource's [`Generated::version`] is the same on every node.
//!
//! Of the first seven items, each imports only those below it.
//!
//! - `generate`: the entry points. `context` has their inputs and outputs.
//! - `sidecar`, `ingress`, `egress`: the resources of each type of proxy, and their order.
//!   `zone_proxy` has what the last two share. `gateway` and `zone_listeners` add to a sidecar what
//!   makes it a builtin gateway or a zone proxy.
//! - `clusters`: the cluster of a destination.
//! - `policies`: applies each kind of policy to the generated resources.
//! - `parts`: what proxies are made of, such as the admin listener and inbounds.
//! - `destination`: resolves outbounds to services and endpoints.
//! - `view`: a mesh and a proxy as all of the above see them.
//! - `memo`: caches results that proxies share, and tracks the inputs of each.
//! - `wire`: builds and encodes Envoy's messages.
//! - `ports`: lists the inbounds and outbounds of a proxy and the confs that apply to each, for
//!   people.
//! - `first_use`: marks what a sidecar can load at its first use.
//! - `catalogue`: lets a sidecar generate its outbounds itself, from rows that all proxies share.
//! - `listed`: lets a sidecar call an instance at its own address with mTLS.
//! - `partial`: generates a proxy's own resources or single services, for answers.
//! - `interception`: what the firewall of a sidecar with the scope `mesh` has to redirect.
//! - `last_known`: what a sidecar needs to call earlier instances during an outage.
//! - `extensions`: fits finished resources to the extensions that an Envoy has.
//! - `scrape`: the addresses at which Prometheus finds the metrics of proxies.
//! - `native`: validates Envoy resources that users write.
//! - `budget`: limits what generating one proxy may take. `trial` applies the limits to a policy
//!   that is being written, and `shares` divides them among destinations and writers.

pub mod bootstrap;
mod budget;
pub mod catalogue;
mod clusters;
mod context;
mod destination;
pub mod dump;
mod egress;
mod extensions;
mod first_use;
mod gateway;
mod generate;
pub mod host_names;
mod ingress;
mod inspect;
pub mod interception;
pub mod last_known;
pub mod listed;
mod memo;
pub mod native;
pub mod partial;
mod parts;
mod policies;
pub mod ports;
pub mod scrape;
mod shares;
mod sidecar;
mod steps;
pub mod trial;
mod versions;
mod view;
mod wire;
mod zone_listeners;
mod zone_proxy;

pub use catalogue::names::of as service_name;
pub use context::{
    GenerateError, Generated, ProxyContext, ProxyMetadata, ProxySecrets, Settings,
    TransparentProxyMetadata, type_urls,
};
pub use destination::external::credentials::{CredentialsFlaw, credentials_flaw};
pub use destination::last_resorts::LAST_RESORT_METADATA;
pub use destination::{assignments::Assignments, security::EGRESS_SERVICE};
pub use extensions::{MISSING_EXTENSIONS_KEY, MissingExtensions};
pub use first_use::FirstUse;
pub use gateway::{
    CLIENT_CA_PREFIX, DIRECT_BACKEND_METADATA, backend_tls_flaw, client_ca_flaw, listener_flaw,
    route_kind, virtual_hosts,
};
pub use generate::{
    Generation, generate, generate_base, generate_shared, generate_traced,
    generate_without_services, match_listeners, match_shared,
};
pub use ikada_policy::budget::Limits as Budget;
pub use ingress::probes::IngressProbe;
pub use inspect::{config_view, json_patch_diff};
pub use memo::{
    CacheSize, Memo,
    inputs::Instances,
    reach::{Client, Reach, Read, Reads},
    zones::{changed_offers, changes_tunnel_plans, moves_zone_proxy, zone_proxy_addresses},
};
pub use parts::plain_text::{ADMITTED_CHAIN, DENIED_SOURCES, JOINING_CHAIN};
pub use parts::{
    admin::{REPORT_FEATURE, REPORT_PATH, SEND_CLUSTER, SEND_FEATURE, SEND_PATH},
    client_address::CLIENT_ADDRESS_FEATURE,
    delivery::{IDEMPOTENT_METHODS, RETRY_ON_UNDELIVERED, retries_first_error},
    isolation::{ISOLATION_FEATURE, only_separates_clients},
    resilience::{
        DRAIN_AFTER_FAILURE, RESILIENCE_FEATURE, RETRY_PRIORITY_FEATURE, SUSPICION_FEATURE,
    },
};
pub use policies::{
    OPA_CLUSTER, POLICIES, Policy, ROUTE_LOG_SCRIPT,
    legacy::kinds as legacy_kinds,
    proxy_patch::{
        ChangeError, JsonPatchError, PatchError, apply_modifications, is_copy_for_methods,
    },
};
pub use steps::generation_steps;
pub use versions::version_warnings;
pub use wire::{encode, json};
pub use zone_proxy::subsets::ROUTE_KINDS;
