//! Connects a node to its Kubernetes cluster, and serves the webhooks.

use super::{API_GRACE, Node, Services, outside::shown};
use crate::{
    cluster::protections::Protections,
    listen::{self, ConnectionLimiter, Peer, Reply, Timeouts, reply, text_reply},
    tls::Identity,
};
use anyhow::Result;
use async_trait::async_trait;
use http::{Method, Request, StatusCode, header, request::Parts};
use hyper::body::Incoming;
use ikada_admission::limits::MAX_WRITTEN_BYTES;
use ikada_api::WriteExaminer;
use ikada_api_types::protection::ProtectionChange;
use ikada_config::Takeover;
use ikada_k8s::{
    Anchor, Api, GapFinder, KnownGaps, Options, Runtime, Webhook, authentication::ServiceAccounts,
};
use ikada_model::Key;
use ikada_request_budget::{Load, SMALL, WorkError, cost, read_body};
use ikada_shares::{Holder, Pool};
use ikada_world::World;
use serde::Deserialize;
use serde_json::{json, value::RawValue};
use std::{
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
    time::Duration,
};
use tokio::{net::TcpListener, time::timeout};

/// A review has the old and the new object, and the API server takes 3 MiB for each.
const MAX_BODY: usize = 7 << 20;
/// The API server waits this long for a webhook.
const REVIEW_TIMEOUT: Duration = Duration::from_secs(10);
/// Reviews at a time. A review may call the API server, which by default shows no credential to a
/// webhook.
const REVIEWS: usize = 64;
/// Reviews at a time for one address. The webhooks fail closed, so one Pod that took all turns
/// would keep the others from starting.
const REVIEWS_PER_ADDRESS: usize = 32;
/// Reviews at a time for one namespace. Those of all tenants come from the API server's address.
const REVIEWS_PER_NAMESPACE: usize = 16;
/// The requests of one address that are being read, wait or run.
const OPEN_PER_ADDRESS: usize = 1024;
/// The same for one namespace.
const OPEN_PER_NAMESPACE: usize = 256;
const TIMEOUTS: Timeouts = Timeouts {
    idle: Duration::from_secs(120),
    write: REVIEW_TIMEOUT,
};

/// The part of an AdmissionReview that tells who writes how much, and whose share it takes.
#[derive(Default, Deserialize)]
struct Review<'a> {
    #[serde(borrow)]
    request: ReviewRequest<'a>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ReviewRequest<'a> {
    uid: String,
    #[serde(borrow)]
    object: Option<&'a RawValue>,
    namespace: String,
    user_info: UserInfo,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct UserInfo {
    username: String,
}

/// Anybody can name any namespace, so a namespace has its own share for each address. The objects
/// without a namespace have one together.
fn tenant_of(address: IpAddr, review: &Review<'_>) -> Holder {
    Holder::Tenant(format!("{address} {:.63}", review.request.namespace).into())
}

/// Rejects an object that is not decoded. kubectl shows a denial, but not the body of an error.
fn too_large(review: &Review<'_>, reason: impl ToString) -> Reply {
    let status = json!({"code": 413, "message": reason.to_string()});
    review_answer(&json!({"uid": review.request.uid, "allowed": false, "status": status}))
}

fn review_answer(response: &serde_json::Value) -> Reply {
    let answer = json!({
        "apiVersion": "admission.k8s.io/v1",
        "kind": "AdmissionReview",
        "response": response,
    });
    reply(StatusCode::OK, "application/json", answer.to_string())
}

struct WebhookServer {
    runtime: Arc<Runtime>,
    takeover: Option<Takeover>,
    /// How the names of the system namespace's service accounts begin.
    system_accounts: String,
    load: Load,
    open: Pool,
    namespaces: Pool,
    reviews: Pool,
}

impl WebhookServer {
    /// During a takeover, Kuma's webhook configurations lead here too. They are the only ones until
    /// the chart is no longer passive. A repeated injection adds no second sidecar.
    fn is_for_kuma(&self, request: &Parts) -> bool {
        let host_header = || request.headers.get(header::HOST)?.to_str().ok();
        let authority = request.uri.host().or_else(host_header).unwrap_or_default();
        let host = authority.split(':').next().unwrap_or_default();
        self.takeover.as_ref().is_some_and(|it| it.is_host(host))
    }

    async fn handle(self: Arc<Self>, request: Request<Incoming>) -> Reply {
        let (parts, body) = request.into_parts();
        let is_kumas = self.is_for_kuma(&parts);
        let webhook = Webhook::at(parts.uri.path()).or(is_kumas.then_some(Webhook::Pass));
        let Some(mut webhook) = webhook else {
            return text_reply(StatusCode::NOT_FOUND, "404 page not found\n");
        };
        if parts.method != Method::POST {
            return text_reply(
                StatusCode::METHOD_NOT_ALLOWED,
                "a webhook takes only POST\n",
            );
        }
        let busy = || {
            text_reply(
                StatusCode::SERVICE_UNAVAILABLE,
                "too many reviews are waiting\n",
            )
        };
        let address: IpAddr = parts
            .extensions
            .get::<Peer>()
            .map_or(Ipv4Addr::UNSPECIFIED.into(), |peer| peer.address.ip());
        let sender = Holder::Tenant(address.to_string().into());
        let Ok(_open) = timeout(REVIEW_TIMEOUT, self.open.acquire(sender.clone())).await else {
            return busy();
        };
        let read = read_body(&self.load, &parts.headers, body, MAX_BODY, REVIEW_TIMEOUT);
        let received = match sender.clone().scope(read).await {
            Ok(received) => received,
            Err(error) => return text_reply(error.status(), format!("{error}\n")),
        };
        let review: Review<'_> = serde_json::from_slice(&received.bytes).unwrap_or_default();
        let tenant = tenant_of(address, &review);

        // Kuma's configurations do not exempt the control planes, as the chart's do.
        let is_of_system = review
            .request
            .user_info
            .username
            .starts_with(&self.system_accounts);
        if is_kumas && is_of_system && webhook != Webhook::Inject {
            webhook = Webhook::Pass;
        }
        if webhook != Webhook::Pass
            && let Some(object) = review.request.object
            && let Err(error) =
                cost::of_json(object.get().as_bytes(), 0).check_resources(MAX_WRITTEN_BYTES)
        {
            return too_large(&review, error);
        }

        // A large body must not wait for its namespace, because it holds memory of its sender.
        let limit = if received.bytes.len() > SMALL {
            REVIEWS_PER_NAMESPACE
        } else {
            OPEN_PER_NAMESPACE
        };
        if self.namespaces.demand(&tenant) >= limit {
            return busy();
        }
        let turns = async {
            let of_namespace = self.namespaces.acquire(tenant.clone()).await;
            [of_namespace, self.reviews.acquire(sender).await]
        };
        let Ok(_turns) = timeout(REVIEW_TIMEOUT, turns).await else {
            return busy();
        };
        let runtime = self.runtime.clone();
        let path = parts.uri.path().to_owned();
        let body = received.bytes.clone();
        let reviewed = async move {
            Some(
                runtime
                    .review(webhook, &path, &serde_json::from_slice(&body).ok()?)
                    .await?
                    .to_string(),
            )
        };
        // The old and the new object are two resources. An ordinary Pod takes far less than a
        // policy of its size, and must not wait for a large request.
        let cost = cost::of_json(&received.bytes, 2).bytes;
        let is_small_pod = webhook == Webhook::Inject && received.bytes.len() <= SMALL;
        let cost = if is_small_pod { cost / 4 } else { cost };
        let work = self.load.work(cost, Box::pin(reviewed));
        match tenant.scope(work).await {
            Ok(Some(answer)) => reply(StatusCode::OK, "application/json", answer),
            Ok(None) => text_reply(
                StatusCode::BAD_REQUEST,
                "the body must be an AdmissionReview with a request\n",
            ),
            // An object that is too large must still be deleted.
            Err(WorkError::OverBudget { .. })
                if webhook == Webhook::Pass || review.request.object.is_none() =>
            {
                review_answer(&json!({"uid": review.request.uid, "allowed": true}))
            }
            Err(error @ WorkError::OverBudget { .. }) => too_large(&review, error),
            Err(error) => text_reply(error.status(), format!("{error}\n")),
        }
    }
}

/// The webhook has its own examiner, so that its callers take no time from those of the REST API.
struct Gaps {
    protections: Arc<Protections>,
    examiner: WriteExaminer,
}

#[async_trait]
impl GapFinder for Gaps {
    fn poll(&self, world: &Arc<World>) -> Option<KnownGaps> {
        self.protections.poll(world).map(|round| KnownGaps {
            is_final: round.is_final(world),
            protection: round.protection,
        })
    }

    async fn of_write(&self, key: &Key, before: World, after: World) -> ProtectionChange {
        if !ikada_explain::may_change_protection(key.kind) {
            return ProtectionChange::default();
        }
        let explainer = self.protections.explainer();
        self.examiner
            .examine(Holder::current(), explainer, before, after)
            .await
    }
}

fn anchor(identity: Identity) -> Anchor {
    Box::new(move || {
        identity
            .current()
            .map(|certificate| certificate.anchor_pem.clone())
    })
}

impl Node {
    /// The webhooks answer before the node has caught up, because Pods must start also while the
    /// cluster has no quorum.
    pub(super) async fn serve_kubernetes(
        &self,
        listener: Option<TcpListener>,
        services: &Services<'_>,
    ) -> Result<()> {
        let Some((listener, settings)) = listener
            .zip(self.config.kubernetes.as_ref())
            .filter(|_| !services.api_only)
        else {
            return Ok(());
        };
        let outside = services.outside;
        let tasks = services.tasks();
        let api = Api::connect(settings.kubeconfig.as_deref()).await?;
        let own = outside.certificates.of(None)?;
        let identity = own.with_takeover(settings.takeover.as_ref())?;
        let rollouts = services.envoys.rollouts();
        let options = Options {
            api: api.clone(),
            store: self.store.clone(),
            cluster: self.cluster.clone(),
            raft_cluster: self.store.cluster_id().to_string(),
            settings: settings.clone(),
            admission: self.api_options("").admission(),
            gaps: Box::new(Gaps {
                protections: services.reporter.protections.clone(),
                examiner: WriteExaminer::default(),
            }),
            rollouts: Box::new(move |revision, meshes| {
                let rollouts = rollouts.clone();
                Box::pin(async move { rollouts.rollout(revision, meshes).await })
            }),
            webhook_ca: anchor(identity.clone()),
            proxy_ca: anchor(
                outside
                    .certificates
                    .of(self.config.dp.as_ref().and_then(|dp| dp.tls.as_ref()))?,
            ),
        };
        let runtime = Runtime::new(&self.config, options)?;
        self.kubernetes.set(Arc::downgrade(&runtime)).ok();
        let weak = Arc::downgrade(&runtime);
        services.proxies.require_complete_store(move |world| {
            weak.upgrade()
                .is_some_and(|it| it.may_configure_proxies(world))
        });

        let accounts = ServiceAccounts::new(api.clone(), &self.config.data_dir);
        services.proxies.authenticate_pods(accounts.clone());
        self.spawn_until_stop(tasks, "keys of service accounts", accounts.follow_keys());

        // The reporter is shared with the diagnostics port, which outlives the store.
        let reported = Arc::downgrade(&runtime);
        services.reporter.watch_kubernetes(Box::new(move || {
            reported
                .upgrade()
                .map(|runtime| runtime.facts())
                .unwrap_or_default()
        }));
        let leading = runtime.clone();
        let prepared = services.prepared.clone();
        let stop = self.stop.clone();
        self.tracker.spawn(tasks.named("Kubernetes", async move {
            stop.run_until_cancelled(prepared.cancelled()).await;
            stop.run_until_cancelled(Box::pin(leading.run())).await;
        }));

        let handing_over = runtime.clone().hand_over_when_cut_off(self.cluster.clone());
        self.spawn_until_stop(
            tasks,
            "hand-over without Kubernetes",
            Box::pin(handing_over),
        );

        let connections = (outside.connections / 16).clamp(8, 1024);
        let options = listen::Options {
            name: "webhooks",
            tls: Some(identity.server(&settings.admission_tls)?),
            rejections: None,
            is_grpc: false,
            head: REVIEW_TIMEOUT,
            timeouts: Some(TIMEOUTS),
            limiter: ConnectionLimiter::new(connections, Some(connections / 4)),
            limit_setting: "no setting: the API server needs few",
            grace: API_GRACE,
            proxies: None,
        };
        let server = Arc::new(WebhookServer {
            runtime,
            takeover: settings.takeover.clone(),
            system_accounts: format!("system:serviceaccount:{}:", settings.system_namespace),
            load: self.load.clone(),
            open: Pool::per_tenant(OPEN_PER_ADDRESS),
            namespaces: Pool::per_tenant(REVIEWS_PER_NAMESPACE),
            reviews: Pool::with_share(REVIEWS, REVIEWS_PER_ADDRESS),
        });
        let served = listen::serve(
            listener,
            options,
            move |request| server.clone().handle(request),
            self.stop.clone(),
        );
        self.tracker.spawn(tasks.named(
            "listener webhooks",
            shown(Some(identity), self.stop.clone(), served),
        ));
        Ok(())
    }
}
