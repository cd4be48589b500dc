//! Asks Envoy and the applications for their metrics.

use super::{
    labels::PackedLabels,
    selection::{self, Selection},
    text::{self, Families, Family, Kind, Sample},
};
use crate::{
    services::dns,
    xds::{LoadServices, RelayDriver},
};
use anyhow::{Context, anyhow, ensure};
use ikada_dp_common::{
    admin::{self, AdminAddress},
    host::{self, Family as AddressFamily},
    logging::ThrottledWarning,
    net::within,
};
use ikada_model::kinds::mesh_metric::MAX_APPLICATIONS;
use ikada_net::outgoing::{Redirects, Route, Rules};
use ikada_pki::tls::{Trust, client_config};
use ikada_relay::CertificateState;
use serde::Deserialize;
use std::{
    net::{IpAddr, SocketAddr, UdpSocket},
    sync::{
        Arc, LazyLock,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::{Duration, SystemTime},
};
use tokio::{sync::OwnedSemaphorePermit, task::JoinHandle};

/// Longest response of an application, in bytes, before and after decompression.
const MAX_RESPONSE: usize = 32 << 20;
/// Memory for the metrics of all applications of one scrape, in bytes.
const SCRAPE_BUDGET: usize = 192 << 20;
/// What a parsed line costs besides its text, in bytes.
const LINE_OVERHEAD: usize = 96;
/// The `Via` header of this process's scrapes. A request that has it has come back from a policy
/// that names the proxy's own metrics port.
pub static VIA: LazyLock<String> = LazyLock::new(|| {
    format!(
        "1.1 ikada-dp-{:x}",
        SystemTime::UNIX_EPOCH
            .elapsed()
            .unwrap_or_default()
            .as_nanos()
    )
});
/// With services on first use, Envoy knows only that it is connected to `ikada-dp`.
const CONNECTED: &str = "envoy_control_plane_connected_state";
const UP: &str = "ikada_dp_scrape_up";

/// The right to have all metrics in memory. Work on other threads holds it too: that goes on when
/// nobody waits for it any more.
pub type Slot = Arc<OwnedSemaphorePermit>;

/// Works beside the main thread, which answers DNS.
pub fn beside<T: Send + 'static>(
    slot: &Slot,
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    let slot = slot.clone();
    tokio::task::spawn_blocking(move || {
        let _held = slot;
        work()
    })
}

/// Where an application has its metrics.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct Application {
    name: Option<String>,
    /// Empty: that of the proxy.
    address: String,
    /// `Mesh.metrics` takes any number.
    port: u32,
    path: String,
}

/// The metrics of one source.
#[derive(Debug)]
pub struct Scope {
    /// Of an application; `None`: the proxy.
    pub name: Option<String>,
    pub families: Families,
}

/// The sources and limits of one scrape.
pub struct ScrapeRequest<'a> {
    pub applications: &'a [Application],
    /// Parameters of Envoy's `/stats`, each after a `&`.
    pub query: &'a str,
    pub selection: Option<&'a Arc<Selection>>,
    pub timeout: Duration,
    pub slot: &'a Slot,
}

/// Knows where things are on this machine.
pub struct Scraper {
    pub admin: Option<AdminAddress>,
    /// `networking.address`.
    pub address: String,
    pub dns: Arc<dns::Counters>,
    pub driver: Arc<RelayDriver>,
    pub limiter: Option<Arc<ikada_rate_limit::Limiter>>,
    pub warning: ThrottledWarning,
}

/// The bytes that the applications of one scrape may still use.
#[derive(Clone)]
struct Budget(Arc<AtomicUsize>);

impl Budget {
    fn charge(&self, bytes: usize) -> anyhow::Result<()> {
        let left = self
            .0
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |left| {
                left.checked_sub(bytes)
            });
        left.map(drop).map_err(|_| {
            anyhow!(
                "the metrics of all applications together need more than {} MiB",
                SCRAPE_BUDGET >> 20
            )
        })
    }
}

impl Application {
    fn title(&self) -> String {
        self.name
            .clone()
            .filter(|name| !name.is_empty())
            .unwrap_or_else(|| format!("{}:{}{}", self.address, self.port, self.path))
    }
}

impl Scraper {
    /// Asks all at once. A source that fails is left out, and `ikada_dp_scrape_up` says so,
    /// selected or not.
    pub async fn scrape(&self, wanted: &ScrapeRequest<'_>) -> Vec<Scope> {
        self.scrape_within(wanted, &Budget(Arc::new(SCRAPE_BUDGET.into())))
            .await
    }

    async fn scrape_within(&self, wanted: &ScrapeRequest<'_>, budget: &Budget) -> Vec<Scope> {
        if wanted.applications.len() > MAX_APPLICATIONS {
            self.warning.log(format_args!(
                "only the first {MAX_APPLICATIONS} of {} applications are scraped",
                wanted.applications.len()
            ));
        }
        let applications = wanted.applications.iter().take(MAX_APPLICATIONS);
        let applications = applications.map(|application| {
            within(
                wanted.timeout,
                self.of_application(application, wanted.slot, budget),
            )
        });
        let (envoy, applications) = tokio::join!(
            self.of_envoy(wanted),
            futures::future::join_all(applications)
        );
        let mut up = Vec::new();
        let mut scope = |name: Option<String>, result: anyhow::Result<Families>| {
            let source = name.as_deref().unwrap_or("envoy");
            up.push(labelled("source", source, result.is_ok().into()));
            let families = result
                .inspect_err(|e| {
                    self.warning.log(format_args!(
                        "the metrics of {source} cannot be scraped: {e:#}"
                    ))
                })
                .unwrap_or_default();
            Scope { name, families }
        };
        let mut own = scope(None, envoy);
        let others: Vec<Scope> = wanted
            .applications
            .iter()
            .zip(applications)
            .map(|(application, result)| scope(Some(application.title()), result))
            .collect();
        let mut of_launcher = self.of_launcher(up);
        if let Some(selection) = wanted.selection.cloned() {
            let mut families = own.families;
            families.extend(of_launcher.clone());
            let select = move || {
                selection.apply(&mut families);
                families
            };
            own.families = beside(wanted.slot, select).await.unwrap_or_default();
        }
        own.families.extend(
            of_launcher
                .remove_entry(UP)
                .filter(|(_, up)| up.samples.iter().any(|source| source.value == 0.0)),
        );
        std::iter::once(own).chain(others).collect()
    }

    fn of_launcher(&self, up: Vec<Sample>) -> Families {
        let load = |count: &AtomicU64| count.load(Ordering::Relaxed);
        let questions = vec![
            labelled("source", "local", load(&self.dns.local)),
            labelled("source", "upstream", load(&self.dns.upstream)),
            labelled("source", "failed", load(&self.dns.failed)),
        ];
        let status = self.driver.status();
        let loads = vec![
            labelled("trigger", "dns", status.loads_by_dns),
            labelled("trigger", "connection", status.loads_by_connection),
        ];

        let of_first_use = [
            family(
                "ikada_dp_services_known",
                Kind::Gauge,
                "Listeners that Envoy gets at their first use.",
                single(status.known as u64),
            ),
            family(
                "ikada_dp_services_loaded",
                Kind::Gauge,
                "Listeners that Envoy has got at their first use.",
                single(status.loaded as u64),
            ),
            family(
                "ikada_dp_service_loads_total",
                Kind::Counter,
                "Addresses by what has first used them.",
                loads,
            ),
            family(
                "ikada_dp_held_connections",
                Kind::Gauge,
                "Connections that wait for their service to be loaded.",
                single(status.held),
            ),
        ];
        let mut families = Families::from([
            family(
                "ikada_dp_log_lines_lost_total",
                Kind::Counter,
                "Lines of ikada-dp and Envoy that could not be written to the log.",
                single(ikada_log::lost_lines()),
            ),
            family(
                "ikada_dp_configuration_stale",
                Kind::Gauge,
                "Whether the proxy has started from a configuration that no node has confirmed.",
                single(status.stale.into()),
            ),
            family(
                UP,
                Kind::Gauge,
                "Whether the metrics of a source could be read.",
                up,
            ),
            family(
                "kuma_dp_dns_queries_total",
                Kind::Counter,
                "DNS queries by the source of their answer.",
                questions,
            ),
        ]);
        families.extend(
            of_first_use
                .into_iter()
                .filter(|_| status.mode == LoadServices::OnFirstUse),
        );
        if let Some(certificate) = status.certificate {
            families.extend([
                family(
                    "ikada_dp_certificate_overdue",
                    Kind::Gauge,
                    "Whether the renewal of the proxy's certificate is overdue.",
                    single((certificate.state >= CertificateState::Overdue).into()),
                ),
                family(
                    "ikada_dp_certificate_expired",
                    Kind::Gauge,
                    "Whether the proxy's certificate has expired.",
                    single((certificate.state == CertificateState::Expired).into()),
                ),
            ]);
            families.extend(certificate.expires.map(|end| {
                family(
                    "ikada_dp_certificate_expiration_timestamp_seconds",
                    Kind::Gauge,
                    "When the proxy's certificate expires.",
                    single(u64::try_from(end.seconds()).unwrap_or(0)),
                )
            }));
        }
        if let Some(limiter) = &self.limiter {
            let stats = &limiter.stats;
            let results = vec![
                labelled("result", "allowed", load(&stats.allowed)),
                labelled("result", "over_limit", load(&stats.over_limit)),
                labelled("result", "rejected", load(&stats.rejected)),
            ];
            families.extend([
                family(
                    "ikada_dp_rate_limit_decisions_total",
                    Kind::Counter,
                    "Questions to the rate limit service by result.",
                    results,
                ),
                family(
                    "ikada_dp_rate_limit_keys",
                    Kind::Gauge,
                    "Counters in the memory of the rate limit service.",
                    single(limiter.keys() as u64),
                ),
                family(
                    "ikada_dp_rate_limit_overflows_total",
                    Kind::Counter,
                    "Requests of clients that got no counter of their own.",
                    single(load(&stats.overflows)),
                ),
                family(
                    "ikada_dp_rate_limit_redis_failures_total",
                    Kind::Counter,
                    "Decisions made from memory because Redis failed.",
                    single(load(&stats.redis_failures)),
                ),
            ]);
        }
        families
    }

    async fn of_envoy(&self, wanted: &ScrapeRequest<'_>) -> anyhow::Result<Families> {
        let admin = self
            .admin
            .as_ref()
            .context("Envoy's admin API is disabled")?;
        let request = http::Request::get(format!(
            "/stats?format=prometheus&text_readouts{}",
            wanted.query
        ));
        let response = admin::fetch(admin, request, wanted.timeout).await?;
        ensure!(
            response.status().is_success(),
            "Envoy returned {}",
            response.status()
        );
        let is_cut_off = self.driver.is_connected() == Some(false);
        let read = move || {
            let mut families = parse(response.body())?;
            if let Some(connected) = families.get_mut(CONNECTED).filter(|_| is_cut_off) {
                connected
                    .samples
                    .iter_mut()
                    .for_each(|sample| sample.value = 0.0);
            }
            selection::tidy(&mut families);
            Ok(families)
        };
        beside(wanted.slot, read).await?
    }

    async fn of_application(
        &self,
        application: &Application,
        slot: &Slot,
        budget: &Budget,
    ) -> anyhow::Result<Families> {
        let host = if application.address.is_empty() {
            &self.address
        } else {
            &application.address
        };
        let port = u16::try_from(application.port)?;
        let authority = ikada_model::url::join_host_port(host, port);
        let targets = ikada_net::lookup::resolve(host, port)
            .await
            .with_context(|| format!("cannot resolve {host}"))?;
        // The scrape as a whole has a deadline.
        let rules = Rules {
            route: Route::Direct,
            redirects: Redirects::SameAddress,
            timeout: None,
        };
        // Applications are scraped over plain HTTP, so the TLS configuration is never used.
        let client = rules
            .builder(client_config(Trust::Anything)?)
            .user_agent(ikada_dp_common::USER_AGENT)
            .resolve_to_addrs(host, &targets)
            .local_address(source_for(&targets));
        let path = if application.path.is_empty() {
            "metrics"
        } else {
            application.path.trim_start_matches('/')
        };
        let request = client
            .build()?
            .get(format!("http://{authority}/{path}"))
            .header("via", &*VIA);
        let mut response = request
            .header("accept", "text/plain;version=0.0.4,*/*;q=0.1")
            .header("accept-encoding", "gzip")
            .send()
            .await?;
        ensure!(
            response.status().is_success(),
            "{} returned {}",
            response.url(),
            response.status()
        );
        let is_gzip = response
            .headers()
            .get("content-encoding")
            .is_some_and(|coding| coding.as_bytes().eq_ignore_ascii_case(b"gzip"));
        let body = ikada_net::http_client::read_body(&mut response, MAX_RESPONSE, |bytes| {
            budget.charge(bytes)
        })
        .await?;
        // Every series gets the application's name as a label.
        let budget = budget.clone();
        let line_cost = LINE_OVERHEAD + application.title().len();
        let read = move || {
            let body = if is_gzip {
                ikada_net::http_client::gunzip(&body, MAX_RESPONSE, |bytes| budget.charge(bytes))?
                    .into()
            } else {
                body
            };
            budget.charge(
                body.split(|byte| *byte == b'\n')
                    .count()
                    .saturating_mul(line_cost),
            )?;
            parse(&body)
        };
        beside(slot, read).await?
    }
}

fn family(name: &str, kind: Kind, help: &str, samples: Vec<Sample>) -> (String, Family) {
    let help = help.to_owned();
    (
        name.to_owned(),
        Family {
            kind,
            help,
            samples,
        },
    )
}

fn single(value: u64) -> Vec<Sample> {
    vec![Sample {
        value: value as f64,
        ..Sample::default()
    }]
}

fn labelled(label: &str, text: &str, value: u64) -> Sample {
    Sample {
        labels: PackedLabels::new([(label, text)]),
        value: value as f64,
        ..Sample::default()
    }
}

fn parse(body: &[u8]) -> anyhow::Result<Families> {
    Ok(text::parse(&ikada_text::encoding::decode_lossy(body))?)
}

/// The source address that takes a connection to this machine's own address past the redirection
/// rules. Where it is missing, no rules exist.
fn source_for(targets: &[SocketAddr]) -> Option<IpAddr> {
    let own = targets
        .first()
        .map(SocketAddr::ip)
        .filter(|ip| !ip.is_loopback() && host::addresses().contains(ip))?;
    Some(AddressFamily::of(own).passing_source())
        .filter(|source| UdpSocket::bind((*source, 0)).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_dp_common::net::serve_http;

    fn respond(path: &str) -> http::Response<http_body_util::Full<bytes::Bytes>> {
        let redirect = |status: u16, to: &str| {
            http::Response::builder()
                .status(status)
                .header("location", to)
                .body(Default::default())
        };
        let packed = |text: &[u8]| {
            http::Response::builder()
                .header("content-encoding", "gzip")
                .body(ikada_net::http_client::gzip(text).unwrap().into())
        };
        match path {
            "/moved" => redirect(301, "again"),
            "/again" => redirect(302, "/packed"),
            "/circle" => redirect(307, "/circle"),
            "/away" => redirect(307, "https://127.0.0.1/packed"),
            "/packed" => packed(b"orders 7\n"),
            _ => packed("a 1\n".repeat(1000).as_bytes()),
        }
        .unwrap()
    }

    /// Whether each path gave metrics.
    async fn scraped(paths: &[&str], budget: usize) -> Vec<bool> {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port().into();
        let answer = |request: http::Request<hyper::body::Incoming>| {
            std::future::ready(respond(request.uri().path()))
        };
        tokio::spawn(async move { serve_http(|| listener.accept(), answer).await });
        let applications: Vec<_> = paths
            .iter()
            .map(|path| Application {
                port,
                path: (*path).to_owned(),
                ..Application::default()
            })
            .collect();
        let scraper = Scraper {
            limiter: None,
            admin: None,
            address: "127.0.0.1".to_owned(),
            dns: Arc::default(),
            driver: Arc::default(),
            warning: ThrottledWarning::default(),
        };
        let slot = &Arc::new(
            Arc::new(tokio::sync::Semaphore::new(1))
                .acquire_owned()
                .await
                .unwrap(),
        );
        let wanted = ScrapeRequest {
            applications: &applications,
            query: "",
            selection: None,
            timeout: Duration::from_secs(60),
            slot,
        };
        scraper
            .scrape_within(&wanted, &Budget(Arc::new(budget.into())))
            .await
            .iter()
            .skip(1)
            .map(|scope| !scope.families.is_empty())
            .collect()
    }

    #[tokio::test]
    async fn redirects_are_followed_on_the_same_address_and_gzip_is_decoded() {
        assert_eq!(
            scraped(&["/moved", "/circle", "/away"], SCRAPE_BUDGET).await,
            [true, false, false]
        );
    }

    #[tokio::test]
    async fn the_applications_of_a_scrape_share_one_budget() {
        // Each response is a few dozen bytes on the wire and costs 110 KB when parsed.
        assert_eq!(
            scraped(&["/many"; 5], 300_000)
                .await
                .into_iter()
                .filter(|up| *up)
                .count(),
            2
        );
    }
}
