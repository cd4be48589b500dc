//! RateLimits and ExternalServices of a mesh have to fit: a proxy tells an external service by its
//! name alone.

use ikada_model::{Kind, Resource, Violation, labels::TAG_SERVICE};
use ikada_world::World;
use serde_json::{Map, Value};

/// Destinations of a RateLimit that are told by more than their service: the service, or `*`.
fn narrower(rate_limit: &Value) -> impl Iterator<Item = &str> {
    let selectors = rate_limit
        .get("destinations")
        .and_then(Value::as_array)
        .into_iter()
        .flatten();
    let tags = selectors.filter_map(|s| s.get("match").and_then(Value::as_object));
    tags.filter(|tags| tags.keys().any(|k| k != TAG_SERVICE))
        .filter_map(|tags: &Map<String, Value>| tags.get(TAG_SERVICE)?.as_str())
}

fn service(external_service: &Value) -> Option<&str> {
    external_service.get("tags")?.get(TAG_SERVICE)?.as_str()
}

fn concerns(destination: &str, service: &str) -> bool {
    destination == "*" || destination == service
}

/// Whether a resource fits those that are there.
///
/// # Errors
/// It is a RateLimit for more than the service of an ExternalService, or an ExternalService that
/// has such a one.
pub(crate) fn check(world: &World, kind: Kind, mesh: &str, spec: &Value) -> Result<(), Violation> {
    match kind {
        Kind::RateLimit => {
            let narrower: Vec<&str> = narrower(spec).collect();
            if narrower.is_empty() {
                return Ok(());
            }
            let clashes = |r: &Resource| {
                service(r.spec.value()).is_some_and(|s| narrower.iter().any(|n| concerns(n, s)))
            };
            if world
                .list_in(Kind::ExternalService, mesh)
                .any(|r| clashes(r))
            {
                let why = "RateLimit applied to external service only supports kuma.io/service as \
                           destination match";
                return Err(Violation::new("ratelimit", why));
            }
        }
        Kind::ExternalService => {
            let Some(service) = service(spec) else {
                return Ok(());
            };
            let clash = world
                .list_in(Kind::RateLimit, mesh)
                .find(|r| narrower(r.spec.value()).any(|n| concerns(n, service)));
            if let Some(r) = clash {
                let why = format!(
                    "ExternalService would match RateLimit '{}' which includes incompatible \
                     destination matches",
                    r.name()
                );
                return Err(Violation::new("externalservice", why));
            }
        }
        _ => {}
    }
    Ok(())
}
