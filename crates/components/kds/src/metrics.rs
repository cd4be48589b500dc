//! Metrics of the sync between zones and their global.

use crate::{machine::Event, net::methods, rules::Direction};
use ikada_metrics::{
    MOST_LABELS, Metrics, OTHER, Plain, Timed, bytes_histogram, generation_histogram, number,
    propagation_histogram,
};
use parking_lot::Mutex;
use prometheus_client::metrics::{
    counter::Counter,
    family::Family,
    gauge::Gauge,
    histogram::{Histogram, exponential_buckets},
};
use std::{collections::BTreeSet, sync::atomic::AtomicU64};

type Labels<const N: usize> = [(&'static str, String); N];

fn labels<const N: usize>(pairs: [(&'static str, &str); N]) -> Labels<N> {
    pairs.map(|(name, value)| (name, value.to_owned()))
}

/// The work that all zones share. Prometheus drops empty labels, so this series has none.
fn shared_generation() -> Labels<3> {
    labels([("reason", ""), ("result", ""), ("zone_name", "")])
}

/// The metrics of the KDS connections of this node.
pub struct KdsMetrics {
    responses: Family<Labels<1>, Plain>,
    response_bytes: Timed<Labels<1>>,
    requests: Family<Labels<3>, Plain>,
    streams: Gauge,
    delivery: Histogram,
    generation: Timed<Labels<3>>,
    generation_errors: Plain,
    stored: Histogram,
    connections: Family<Labels<1>, Gauge>,
    refusals: Family<Labels<2>, Counter>,
    rewrites: Family<Labels<1>, Counter>,
    stalls: Family<Labels<1>, Counter>,
    behind: Family<Labels<1>, Gauge>,
    lag: Family<Labels<1>, Gauge<f64, AtomicU64>>,
    held: Family<Labels<1>, Gauge>,
    zones: Mutex<BTreeSet<String>>,
}

impl KdsMetrics {
    /// Registers them, and the gRPC methods of KDS.
    pub fn new(all: &mut Metrics) -> Self {
        methods().for_each(|(path, is_unary)| all.grpc.add_method(path, is_unary));
        let registry = all.registry();
        let m = KdsMetrics {
            responses: Family::default(),
            response_bytes: Family::new_with_constructor(bytes_histogram),
            requests: Family::default(),
            streams: Gauge::default(),
            delivery: Histogram::new(exponential_buckets(0.1, 2.0, 21)),
            generation: Family::new_with_constructor(generation_histogram),
            generation_errors: Plain::default(),
            stored: propagation_histogram(),
            connections: Family::default(),
            refusals: Family::default(),
            rewrites: Family::default(),
            stalls: Family::default(),
            behind: Family::default(),
            lag: Family::default(),
            held: Family::default(),
            zones: Mutex::default(),
        };
        registry.register(
            "kds_delta_responses_sent",
            "Messages with resources of a kind, sent to other control planes",
            m.responses.clone(),
        );
        registry.register(
            "kds_delta_responses_sent_bytes",
            "Bytes of a kind in such a message, before gzip",
            m.response_bytes.clone(),
        );
        registry.register(
            "kds_delta_requests_received",
            "ACKs and NACKs of those messages",
            m.requests.clone(),
        );
        registry.register(
            "kds_delta_streams_active",
            "Streams on which this node sends resources",
            m.streams.clone(),
        );
        registry.register(
            "kds_delta_delivery",
            "Milliseconds from a message to its answer",
            m.delivery.clone(),
        );
        registry.register(
            "kds_delta_generation",
            "Milliseconds to prepare a change for one zone, or without labels for all",
            m.generation.clone(),
        );
        registry.register(
            "kds_delta_generation_errors",
            "Failures to prepare a change",
            m.generation_errors.clone(),
        );
        drop(m.generation.get_or_create(&shared_generation()));
        registry.register(
            "kds_resources_sync",
            "Seconds to commit what the other side has sent",
            m.stored.clone(),
        );
        registry.register(
            "kds_zone_active_connections",
            "KDS streams, two per connection",
            m.connections.clone(),
        );
        registry.register(
            "kds_nack",
            "Messages of which this node has refused something",
            m.refusals.clone(),
        );
        registry.register(
            "kds_zone_attribution_rewrites",
            "Resources in which a zone named another as their own",
            m.rewrites.clone(),
        );
        registry.register(
            "ikada_kds_stalls",
            "KDS connections that were closed because they made no progress",
            m.stalls.clone(),
        );
        registry.register(
            "ikada_kds_behind_resources",
            "Resources that the other side has not acknowledged",
            m.behind.clone(),
        );
        registry.register(
            "ikada_kds_lag_seconds",
            "How long the oldest message has waited for its answer",
            m.lag.clone(),
        );
        registry.register(
            "ikada_kds_held_deletions",
            "Changes of the other side that are held back here",
            m.held.clone(),
        );
        m
    }

    fn told_apart<'a>(&self, zone: &'a str) -> &'a str {
        let mut zones = self.zones.lock();
        if zones.contains(zone) || zones.len() < MOST_LABELS && zones.insert(zone.to_owned()) {
            zone
        } else {
            OTHER
        }
    }

    /// Something has happened on the link of a zone.
    pub fn observe(&self, is_global: bool, zone: &str, event: Event) {
        let zone = self.told_apart(zone);
        let of_zone = labels([("zone_name", zone)]);
        let count_stream = |direction, by: i64| {
            self.streams
                .inc_by(if (direction == Direction::ToZone) == is_global {
                    by
                } else {
                    0
                });
            self.connections.get_or_create(&of_zone).inc_by(by) + by
        };
        match event {
            Event::Sent(kind, bytes) => {
                let of_kind = labels([("type_url", kind.name())]);
                self.responses.get_or_create(&of_kind).inc();
                self.response_bytes
                    .get_or_create(&of_kind)
                    .observe(bytes as f64);
            }
            Event::Answered(kind, is_taken) => {
                let (confirmation, error) = if is_taken {
                    ("ACK", "no_error")
                } else {
                    ("NACK", "other")
                };
                self.requests
                    .get_or_create(&labels([
                        ("type_url", kind.name()),
                        ("confirmation", confirmation),
                        ("error_type", error),
                    ]))
                    .inc();
            }
            Event::Refused(kind) => {
                _ = self
                    .refusals
                    .get_or_create(&labels([
                        ("zone_name", zone),
                        ("resource_type", kind.name()),
                    ]))
                    .inc()
            }
            Event::Reattributed(kind) => {
                _ = self
                    .rewrites
                    .get_or_create(&labels([("resource_type", kind.name())]))
                    .inc()
            }
            Event::Opened(direction) => _ = count_stream(direction, 1),
            Event::Closed(direction) => {
                // The node that gets the link next tells these.
                if count_stream(direction, -1) == 0 {
                    self.behind.remove(&of_zone);
                    self.lag.remove(&of_zone);
                    self.held.remove(&of_zone);
                }
            }
            Event::Stalled => _ = self.stalls.get_or_create(&of_zone).inc(),
            Event::Generated(took) => self
                .generation
                .get_or_create(&shared_generation())
                .observe(took.as_secs_f64() * 1e3),
            Event::GenerationFailed => self.generation_errors.inc(),
            Event::Compared {
                is_resync,
                is_changed,
                took,
            } => {
                let reason = if is_resync { "resync" } else { "event" };
                let result = if is_changed { "changed" } else { "no_changes" };
                self.generation
                    .get_or_create(&labels([
                        ("reason", reason),
                        ("result", result),
                        ("zone_name", zone),
                    ]))
                    .observe(took.as_secs_f64() * 1e3);
            }
            Event::Delivered(took) => self.delivery.observe(took.as_secs_f64() * 1e3),
            Event::Stored(took) => self.stored.observe(took.as_secs_f64()),
            Event::Behind(resources, lag) => {
                self.behind.get_or_create(&of_zone).set(number(resources));
                self.lag.get_or_create(&of_zone).set(lag.as_secs_f64());
            }
            Event::Held(count) => {
                _ = self
                    .held
                    .get_or_create(&of_zone)
                    .set(i64::try_from(count).unwrap_or(i64::MAX))
            }
        }
    }
}
