//! Decides who may read the ports for monitoring, which reveal names and addresses.

use crate::listen::{LocalClient, Opener, Peer, Reply, text_reply};
use arc_swap::ArcSwap;
use axum::extract::ConnectInfo;
use http::{StatusCode, header, request::Parts};
use ikada_api::{ApiState, Unprivileged};
use std::sync::{Arc, OnceLock, Weak};

/// Admits root and the node's own user on this machine, and whoever may read all meshes through the
/// API.
pub struct Readers {
    /// `diagnostics.publicMetrics`.
    has_public_metrics: bool,
    /// It is set when the API serves. The API's state holds the node, which holds this.
    api: OnceLock<Weak<ArcSwap<ApiState>>>,
}

impl Readers {
    pub fn new(has_public_metrics: bool) -> Arc<Readers> {
        Arc::new(Readers {
            has_public_metrics,
            api: OnceLock::new(),
        })
    }

    /// Lets the API decide on tokens from now on.
    pub fn follow(&self, api: &Arc<ArcSwap<ApiState>>) {
        self.api.set(Arc::downgrade(api)).ok();
    }

    /// Returns the rejection of a request for what Prometheus reads, unless it is allowed.
    pub async fn reject_scrape(&self, request: &mut Parts) -> Option<Reply> {
        if self.has_public_metrics {
            return None;
        }
        let advice = ". For Prometheus, you can also set diagnostics.publicMetrics";
        self.reject_with(request, advice).await
    }

    /// Returns the rejection of a request, unless it is allowed.
    pub async fn reject(&self, request: &mut Parts) -> Option<Reply> {
        self.reject_with(request, "").await
    }

    async fn reject_with(&self, request: &mut Parts, advice: &str) -> Option<Reply> {
        identify_client(request).await;
        if ikada_api::is_local(request) && !request.headers.contains_key(header::AUTHORIZATION) {
            return None;
        }

        let Some(api) = self.api.get().and_then(Weak::upgrade) else {
            let text = "this node cannot check tokens before it has opened its store\n";
            return Some(text_reply(StatusCode::SERVICE_UNAVAILABLE, text));
        };
        let checked = ikada_api::check_reader(api.load_full(), request).await;
        let error = checked.err()?;
        let text = format!("{}{advice}\n", error.detail);
        Some(text_reply(error.status, text))
    }
}

/// Tells the API where the request comes from.
async fn identify_client(request: &mut Parts) {
    if let Some(peer) = request.extensions.get::<Peer>().copied() {
        request.extensions.insert(ConnectInfo(peer.address));
    }
    if let Some(client) = request.extensions.get::<Arc<LocalClient>>().cloned()
        && client.opener().await != Opener::Owner
    {
        request.extensions.insert(Unprivileged);
    }
}
