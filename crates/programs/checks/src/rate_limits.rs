//! Whether proxies reach the rate limit services of their MeshGlobalRateLimits. Only their own
//! statistics can tell.

use ikada_api_types::{
    cause::Cause,
    check::{Finding, Severity},
};
use ikada_health::Survey;
use ikada_model::{Key, Kind, Resource, kinds::mesh_global_rate_limit::CLUSTER};
use ikada_policy::{PolicySpec, Proxy, spec::is_shadow};
use ikada_world::World;
use std::sync::Arc;

/// The connected proxies that a MeshGlobalRateLimit may select. It reads every Dataplane of such a
/// mesh, so call it off the async runtime.
pub fn limited_proxies(world: &World, survey: &Survey) -> Vec<Arc<Resource>> {
    let mut all = Vec::new();
    for mesh in world.list(Kind::Mesh) {
        let policies = world
            .list_in(Kind::MeshGlobalRateLimit, mesh.name())
            .filter(|policy| !is_shadow(policy));
        let policies: Vec<_> = policies
            .filter_map(|policy| Some((policy, policy.view::<PolicySpec>()?)))
            .collect();
        if policies.is_empty() {
            continue;
        }
        let is_selected = |proxy: Proxy<'_>| {
            policies.iter().any(|(policy, spec)| {
                proxy
                    .select(world, policy, spec)
                    .is_ok_and(|it| !it.is_empty())
            })
        };
        let selected = world
            .list_in(Kind::Dataplane, mesh.name())
            .filter(|proxy| Proxy::new(world, proxy).is_some_and(is_selected));
        all.extend(
            selected
                .filter(|proxy| survey.visibility.proxy(world, proxy).is_connected())
                .cloned(),
        );
    }
    all
}

/// The finding about the health checks of one proxy, from its page of statistics.
pub fn of_rate_limit_stats(proxy: &Key, page: &str) -> Option<Finding> {
    let prefix = format!("cluster.{CLUSTER}_");
    let cluster = page.lines().find_map(|line| {
        line.strip_prefix(&prefix)?
            .strip_suffix(".membership_healthy: 0")
    })?;
    let (why, fix) = if page.contains(&format!("{prefix}{cluster}.membership_total: 0")) {
        (
            "has no instance",
            "Start one with `ikada-dp join --rate-limit-service`, or correct \
             backend.rateLimitService.url.",
        )
    } else {
        (
            "does not answer it",
            "Start the service and open its port. Ikada's service also needs mTLS, and a \
             MeshTrafficPermission for this proxy.",
        )
    };
    let message = format!(
        "its rate limit service {why}, so its requests are not counted, or are denied if \
         limitOnServiceFail is set"
    );
    Some(Cause::RateLimitUnreachable.finding(Severity::Critical, proxy, message, fix))
}

/// What the last readings of a proxy's statistics say about its calls to a rate limit service.
#[derive(Clone, Copy, Default)]
pub struct RateLimitCalls {
    answered: u64,
    failed: u64,
    /// Calls failed between two readings, and no later interval has had only answers.
    is_failing: bool,
    readings: u8,
}

impl RateLimitCalls {
    /// Takes the next reading. Counters that fall have been reset.
    pub fn read(&mut self, page: &str) {
        let sum = |name: &str| {
            page.lines()
                .filter_map(|line| line.rsplit_once(name)?.1.parse::<u64>().ok())
                .fold(0, u64::saturating_add)
        };
        let answered = sum(".ratelimit.ok: ").saturating_add(sum(".ratelimit.over_limit: "));
        let failed = sum(".ratelimit.error: ");
        let before = if answered < self.answered || failed < self.failed {
            Self::default()
        } else {
            *self
        };
        *self = Self {
            answered,
            failed,
            is_failing: failed > before.failed
                || (before.is_failing && answered == before.answered),
            readings: self.readings.saturating_add(1),
        };
    }

    /// Whether the first reading has found failures, which may be old. Later ones are new, so a
    /// second without any must not excuse them.
    pub fn may_be_old(&self) -> bool {
        self.is_failing && self.readings == 1
    }

    /// The finding, if the calls fail although the service passes its health checks.
    pub fn finding(&self, proxy: &Key) -> Option<Finding> {
        let message = format!(
            "{} of its calls to its rate limit service have failed, and they are not known to \
             work again. Such requests are not counted, or are denied if limitOnServiceFail is set",
            self.failed
        );
        let fix = "Read the service's log. Correct backend.rateLimitService.url, or raise its \
                   timeout. Requests without a failure end this finding.";
        self.is_failing
            .then(|| Cause::RateLimitFailing.finding(Severity::Warning, proxy, message, fix))
    }
}

/// The finding about the proxies whose statistics were not read. `reason` is that of one of them.
pub fn of_unread_rate_limits(unread: usize, total: usize, reason: &str) -> Option<Finding> {
    let message = format!(
        "it is unknown whether {unread} of {total} proxies with a MeshGlobalRateLimit reach their \
         rate limit service: {reason}"
    );
    let fix = "Let the control plane reach the proxies' admin ports, or watch \
               envoy_cluster_ratelimit_error.";
    (unread > 0)
        .then(|| Cause::ProxiesUnknown.finding(Severity::Warning, "rate limits", message, fix))
}
