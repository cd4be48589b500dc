//! Merges the metrics of Envoy and of applications. Prometheus scrapes them through Envoy, and they
//! are pushed to OpenTelemetry collectors.

mod labels;
mod otlp;
mod scrape;
mod selection;
mod text;

pub use scrape::{Application, Scraper};

use crate::services::otel::Exporter;
use anyhow::{Context, ensure};
use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, request::Parts};
use http_body_util::Full;
use ikada_dp_common::{dynamic::Latest, net::serve_http};
use ikada_model::GoDuration;
use scrape::{Scope, ScrapeRequest, Slot, VIA, beside};
use selection::Selection;
use serde::Deserialize;
use std::{
    collections::btree_map::Entry,
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};
use text::{Families, Kind, Labels};
use tokio::{net::UnixListener, sync::Semaphore, time::MissedTickBehavior};

/// Longest wait for a source. Envoy waits 15 s for the whole answer.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Scrapes at a time, for Prometheus and collectors together; each has all metrics in memory.
const MAX_SCRAPES: usize = 4;
/// Bytes that the labels of the proxy may take on all series of one scrape together.
const MAX_LABEL_BYTES: usize = 256 << 20;
const SCOPE: &str = "otel_scope_name";

/// `/meshmetric` of the dynamic configuration.
#[derive(Debug, Deserialize)]
pub struct Document {
    observability: Observability,
}

#[derive(Debug, Deserialize)]
struct Observability {
    metrics: Conf,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Conf {
    applications: Option<Vec<Application>>,
    backends: Option<Vec<Backend>>,
    sidecar: Arc<Selection>,
    extra_labels: Option<Labels>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Backend {
    open_telemetry: Option<Collector>,
}

/// A collector that is reached by way of Envoy.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Collector {
    /// Envoy's socket.
    pub endpoint: PathBuf,
    pub refresh_interval: Option<GoDuration>,
}

impl Document {
    pub fn collectors(&self) -> impl Iterator<Item = &Collector> {
        self.observability
            .metrics
            .backends
            .iter()
            .flatten()
            .filter_map(|backend| backend.open_telemetry.as_ref())
    }
}

/// What answering and sending share.
pub struct Metrics {
    scraper: Scraper,
    policy: Latest<Document>,
    /// The applications of `Mesh.metrics`.
    aggregate: Vec<Application>,
    name: String,
    start: u64,
    scrapes: Arc<Semaphore>,
}

fn now() -> u64 {
    SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_nanos() as u64
}

impl Metrics {
    /// Of the proxy with this name.
    pub fn new(
        name: &str,
        scraper: Scraper,
        policy: Latest<Document>,
        aggregate: Vec<Application>,
    ) -> Arc<Metrics> {
        Arc::new(Metrics {
            scraper,
            policy,
            aggregate,
            name: name.to_owned(),
            start: now(),
            scrapes: Semaphore::new(MAX_SCRAPES).into(),
        })
    }

    async fn slot(&self) -> anyhow::Result<Slot> {
        Ok(Arc::new(self.scrapes.clone().acquire_owned().await?))
    }

    /// What the MeshMetric asks for, and the labels that it adds.
    async fn of_policy(&self, timeout: Duration, slot: &Slot) -> Option<(Vec<Scope>, Labels)> {
        let document = self.policy.borrow().clone()?;
        let conf = &document.observability.metrics;
        let query = if conf.sidecar.include_unused {
            ""
        } else {
            "&usedonly"
        };
        let wanted = ScrapeRequest {
            applications: conf.applications.as_deref().unwrap_or_default(),
            query,
            selection: Some(&conf.sidecar),
            timeout,
            slot,
        };
        let scopes = self.scraper.scrape(&wanted).await;
        let mut labels = conf.extra_labels.clone().unwrap_or_default();
        let series = scopes
            .iter()
            .flat_map(|scope| scope.families.values())
            .map(|family| family.samples.len())
            .sum();
        if shorten(&mut labels, series) {
            let limit = MAX_LABEL_BYTES >> 20;
            self.scraper.warning.log(format_args!(
                "the longest tags of the Dataplane are left out: on {series} series they exceed \
                 {limit} MiB"
            ));
        }
        Some((scopes, labels))
    }

    /// Answers Envoy until dropped.
    pub async fn serve(self: Arc<Self>, listener: UnixListener) {
        let answer = move |request: http::Request<_>| self.clone().answer(request.into_parts().0);
        serve_http(|| listener.accept(), answer).await;
    }

    async fn answer(self: Arc<Self>, request: Parts) -> Response<Full<Bytes>> {
        let (status, body, is_gzip) = match self.body(&request).await {
            Ok((body, is_gzip)) => (StatusCode::OK, body, is_gzip),
            Err(e) => (
                StatusCode::SERVICE_UNAVAILABLE,
                format!("{e:#}\n").into(),
                false,
            ),
        };
        let mut response = Response::new(Full::from(body));
        *response.status_mut() = status;
        let headers = response.headers_mut();
        headers.insert(
            "content-type",
            HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8"),
        );
        headers.insert("vary", HeaderValue::from_static("accept-encoding"));
        if is_gzip {
            headers.insert("content-encoding", HeaderValue::from_static("gzip"));
        }
        response
    }

    /// The metrics, and whether they are compressed.
    async fn body(&self, request: &Parts) -> anyhow::Result<(Vec<u8>, bool)> {
        ensure!(
            request
                .headers
                .get_all("via")
                .iter()
                .all(|via| via != VIA.as_str()),
            "an application's metrics address leads back to this proxy"
        );
        let (text, slot) = self.exposition(request).await?;
        if !request
            .headers
            .get_all("accept-encoding")
            .iter()
            .filter_map(|value| value.to_str().ok())
            .any(accepts_gzip)
        {
            return Ok((text.into(), false));
        }
        Ok((
            beside(&slot, move || ikada_net::http_client::gzip(text.as_bytes())).await??,
            true,
        ))
    }

    async fn exposition(&self, request: &Parts) -> anyhow::Result<(String, Slot)> {
        let asked = tokio::time::Instant::now();
        let slot = &self.slot().await?;
        let scrape_timeout = request
            .headers
            .get("x-prometheus-scrape-timeout-seconds")
            .and_then(|value| value.to_str().ok()?.parse::<f64>().ok());
        // Less than Prometheus waits: a silent application must not cost it the other metrics.
        let timeout = scrape_timeout
            .and_then(|seconds| Duration::try_from_secs_f64(seconds * 0.8).ok())
            .unwrap_or(TIMEOUT)
            .min(TIMEOUT);
        // The wait for a slot is part of it. Envoy and applications that answer at once always get
        // their moment.
        let timeout = timeout.saturating_sub(asked.elapsed()).max(timeout / 8);
        let (scopes, labels) = if request.uri.path().starts_with("/meshmetric") {
            self.of_policy(timeout, slot)
                .await
                .context("the MeshMetric has not arrived yet")?
        } else {
            let query = envoy_query(request.uri.query().unwrap_or_default());
            (
                self.scraper
                    .scrape(&ScrapeRequest {
                        applications: &self.aggregate,
                        query: &query,
                        selection: None,
                        timeout,
                        slot,
                    })
                    .await,
                Labels::new(),
            )
        };
        let write = move || {
            let labels = labels
                .into_iter()
                .map(|(name, value)| (text::label_name(&name), value))
                .collect();
            let mut out = String::new();
            text::write(&mut out, &merged(scopes), &labels).map(|()| out)
        };
        Ok((beside(slot, write).await??, slot.clone()))
    }

    /// The slot is free before they are sent: a slow collector must not keep Prometheus waiting.
    async fn requests(self: Arc<Self>) -> Option<Vec<Vec<u8>>> {
        let slot = &self.slot().await.ok()?;
        let (scopes, labels) = self.of_policy(TIMEOUT, slot).await?;
        beside(slot, move || {
            otlp::Export {
                labels: &labels,
                instance: &self.name,
                start: self.start,
                time: now(),
            }
            .requests(scopes)
        })
        .await
        .ok()
    }

    /// Sends the metrics to a collector again and again, until dropped.
    pub async fn push(self: Arc<Self>, exporter: Exporter, interval: Option<GoDuration>) {
        let interval = interval
            .and_then(GoDuration::to_std)
            .filter(|interval| !interval.is_zero())
            .unwrap_or(Duration::from_secs(60));
        let mut ticks = tokio::time::interval(interval.max(Duration::from_millis(100)));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while self.policy.clone().wait_for(Option::is_some).await.is_ok() {
            // Retries stop when the next round is due: it has the cumulative values.
            let next_round = ticks.tick().await + ticks.period();
            for request in self.clone().requests().await.unwrap_or_default() {
                exporter.send(request.into(), next_round).await;
            }
        }
    }
}

/// Removes the longest labels until the rest can be repeated on this many series. Returns whether
/// it removed any.
fn shorten(labels: &mut Labels, series: usize) -> bool {
    let size = |(name, value): &(String, String)| name.len() + value.len() + 4;
    let count = labels.len();
    let mut room = MAX_LABEL_BYTES / series.max(1);
    let mut all: Vec<_> = std::mem::take(labels).into_iter().collect();
    all.sort_by_key(size);
    for label in all {
        let Some(left) = room.checked_sub(size(&label)) else {
            break;
        };
        room = left;
        labels.insert(label.0, label.1);
    }
    labels.len() < count
}

/// Whether an `Accept-Encoding` header lists gzip with a quality above zero.
fn accepts_gzip(header: &str) -> bool {
    header.to_ascii_lowercase().split(',').any(|item| {
        let mut parts = item.split(';').map(str::trim);
        parts.next() == Some("gzip")
            && parts
                .find_map(|part| part.strip_prefix("q=")?.parse::<f32>().ok())
                .is_none_or(|quality| quality > 0.0)
    })
}

/// The parameters that Envoy's admin may see. Those of the client follow those of the route after a
/// second `?`.
fn envoy_query(query: &str) -> String {
    let parameters = query
        .split('&')
        .map(|p| p.trim_start_matches('?'))
        .map(|p| {
            if p.starts_with("usedonly") {
                "usedonly"
            } else {
                p
            }
        });
    parameters
        .filter(|p| *p == "usedonly" || p.starts_with("filter="))
        .map(|p| format!("&{p}"))
        .collect()
}

/// One family for each name. A label tells the series of applications apart.
fn merged(scopes: Vec<Scope>) -> Families {
    let mut all = Families::new();
    for scope in scopes {
        for (name, mut family) in scope.families {
            for (sample, application) in family.samples.iter_mut().zip(scope.name.iter().cycle()) {
                sample.labels = sample
                    .labels
                    .with(SCOPE, sample.labels.get(SCOPE).unwrap_or(application));
            }
            match all.entry(name) {
                Entry::Vacant(place) => drop(place.insert(family)),
                Entry::Occupied(place) => {
                    let first = place.into_mut();
                    first.kind = if first.kind == family.kind {
                        first.kind
                    } else {
                        Kind::Untyped
                    };
                    first.samples.append(&mut family.samples);
                }
            }
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_bounded_over_all_series() {
        let all = Labels::from([
            ("a".to_owned(), "x".repeat(1 << 20)),
            ("mesh".to_owned(), "default".to_owned()),
        ]);
        let mut labels = all.clone();
        assert!(!shorten(&mut labels, 200) && labels == all);
        assert!(shorten(&mut labels, 5000));
        assert_eq!(labels.into_keys().collect::<Vec<_>>(), ["mesh"]);
    }

    #[test]
    fn two_applications_may_have_the_same_metric() {
        let scope = |name: &str| Scope {
            name: Some(name.to_owned()),
            families: text::parse("# TYPE up gauge\nup 1").unwrap(),
        };
        let expected = text::parse(
            "# TYPE up gauge\nup{otel_scope_name=\"a\"} 1\nup{otel_scope_name=\"b\"} 1",
        );
        assert_eq!(Ok(merged(vec![scope("a"), scope("b")])), expected);
    }

    #[test]
    fn envoy_sees_two_parameters() {
        assert_eq!(
            envoy_query("filter=a?b&usedonly?format=json&hidden=only"),
            "&filter=a?b&usedonly"
        );
    }

    #[test]
    fn a_document_may_say_little() {
        let document: Document = serde_json::from_str(
            r#"{"observability":{"metrics":{"applications":null,"backends":[{"name":null}]}}}"#,
        )
        .unwrap();
        assert!(
            document.collectors().next().is_none()
                && !document.observability.metrics.sidecar.include_unused
        );
    }

    /// With the profile `None`.
    fn without_envoy() -> Arc<Metrics> {
        let document = r#"{"observability":{"metrics":{"sidecar":{"profiles":{"appendProfiles":[{"name":"None"}]}}}}}"#;
        let (_, policy) = tokio::sync::watch::channel(Some(Arc::new(
            serde_json::from_str::<Document>(document).unwrap(),
        )));
        Metrics::new(
            "web",
            Scraper {
                admin: None,
                address: String::new(),
                dns: Arc::default(),
                driver: Arc::default(),
                limiter: None,
                warning: Default::default(),
            },
            policy,
            Vec::new(),
        )
    }

    #[tokio::test]
    async fn a_failed_source_shows_whatever_is_selected() {
        for path in ["/", "/meshmetric"] {
            let (text, _) = without_envoy()
                .exposition(&http::Request::get(path).body(()).unwrap().into_parts().0)
                .await
                .unwrap();
            assert!(
                text.ends_with("ikada_dp_scrape_up{source=\"envoy\"} 0\n"),
                "{path}: {text}"
            );
        }
    }

    #[tokio::test]
    async fn the_response_is_compressed_for_clients_that_accept_it() {
        for (accepted, expected) in [
            ("gzip", true),
            ("zstd, GZIP ;q=0.5", true),
            ("gzip;q=0", false),
            ("identity", false),
        ] {
            let request = http::Request::get("/")
                .header("accept-encoding", accepted)
                .body(())
                .unwrap()
                .into_parts()
                .0;
            let (body, is_gzip) = without_envoy().body(&request).await.unwrap();
            let text = if is_gzip {
                ikada_net::http_client::gunzip(&body, 1 << 20, |_| Ok(())).unwrap()
            } else {
                body
            };
            assert!(
                is_gzip == expected && text.starts_with(b"# HELP"),
                "{accepted}"
            );
        }
    }

    #[tokio::test]
    async fn the_proxy_does_not_scrape_itself() {
        let request = http::Request::get("/")
            .header("via", &*VIA)
            .body(())
            .unwrap()
            .into_parts()
            .0;
        assert!(
            without_envoy()
                .body(&request)
                .await
                .unwrap_err()
                .to_string()
                .contains("leads back")
        );
    }

    /// On a clock that only moves when everything waits.
    #[tokio::test(start_paused = true)]
    async fn a_silent_application_is_given_up_before_prometheus_gives_up() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let application = serde_json::json!([{
            "name": "silent",
            "address": "127.0.0.1",
            "port": silent.local_addr().unwrap().port(),
            "path": "/",
        }]);
        let scraper = Scraper {
            admin: None,
            address: String::new(),
            dns: Arc::default(),
            driver: Arc::default(),
            limiter: None,
            warning: Default::default(),
        };
        let metrics = Metrics::new(
            "web",
            scraper,
            tokio::sync::watch::channel(None).1,
            serde_json::from_value(application).unwrap(),
        );
        for (header_value, seconds) in [("2.5", 2), ("3600", 10), ("-1", 10), ("soon", 10)] {
            let request = http::Request::get("/")
                .header("x-prometheus-scrape-timeout-seconds", header_value)
                .body(())
                .unwrap();
            let asked = tokio::time::Instant::now();
            let (text, _) = metrics.exposition(&request.into_parts().0).await.unwrap();
            assert!(
                text.contains("ikada_dp_scrape_up{source=\"silent\"} 0\n"),
                "{header_value}: {text}"
            );
            assert_eq!(asked.elapsed().as_secs(), seconds, "{header_value}");
        }
    }

    #[tokio::test]
    async fn a_push_waits_for_work_that_was_given_up() {
        let metrics = without_envoy();
        let mut ends = Vec::new();
        for _ in 0..MAX_SCRAPES {
            let (end, ended) = std::sync::mpsc::channel::<()>();
            drop(beside(&metrics.slot().await.unwrap(), move || ended.recv()));
            ends.push(end);
        }
        assert!(
            tokio::time::timeout(Duration::from_millis(200), metrics.clone().requests())
                .await
                .is_err()
        );
        ends.pop();
        assert!(metrics.requests().await.is_some());
    }
}
