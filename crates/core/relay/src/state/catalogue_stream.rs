//! The subscription to the catalogue, and the answers to its responses.
//!
//! A response is answered when Envoy has answered for all that was generated here. A fault must not
//! stop the pages, which also bring the endpoints of other services. So they are ACKed, the
//! manifest is requested again, and that response is NACKed. The end of a fault is reported in the
//! same way.

use super::{CatalogueError, RelayState, held::Name};
use crate::wire::{LISTENER, Request, Response, Status, UNKNOWN_VERSION};
use ikada_first_use::catalogue::{MANIFEST, TYPE_URL};

/// The gRPC status of Envoy's own NACKs.
const INTERNAL: i32 = 13;
/// The most bytes of the reason in a NACK.
const MAX_REASON: usize = 4096;
/// No listener has this name.
pub const NO_LISTENER: &str = "system_first_use_none";

/// What one stream to the control plane does about the catalogue.
#[derive(Default)]
pub enum CatalogueStream {
    /// It has no catalogue, or its headers have not arrived.
    #[default]
    Absent,
    /// It has no catalogue, and has sent its listeners.
    Replacing,
    Offered,
    Subscribed(Subscription),
}

#[derive(Default)]
pub struct Subscription {
    unanswered: Option<Unanswered>,
    is_manifest_requested: bool,
    /// The reason with which the last manifest was NACKed.
    reported: Option<String>,
}

#[derive(Default)]
struct Unanswered {
    nonce: String,
    has_manifest: bool,
    has_pages: bool,
}

impl Subscription {
    /// Answers the last response, and brings what the node knows in line with the `fault`.
    fn request(&mut self, fault: Option<String>) -> Request {
        let mut request = Request::default();
        if let Some(response) = self.unanswered.take() {
            request.nonce = response.nonce;
            if response.has_manifest {
                let may_nack =
                    std::mem::take(&mut self.is_manifest_requested) || !response.has_pages;
                self.reported = fault.clone().filter(|_| may_nack);
                request.error = self.reported.as_ref().map(|reason| Status {
                    code: INTERNAL,
                    message: format!("{MANIFEST}: {reason}"),
                });
            }
        }
        if fault != self.reported && !self.is_manifest_requested {
            self.is_manifest_requested = true;
            request.subscribe.push(MANIFEST.to_owned());
        }
        request
    }
}

impl RelayState {
    fn catalogue_stream(&mut self) -> Option<&mut CatalogueStream> {
        Some(&mut self.upstream.as_mut()?.catalogue)
    }

    /// The response headers have said that the control plane knows the catalogue.
    pub(crate) fn on_catalogue_known(&mut self) {
        if let Some(upstream) = self
            .upstream
            .as_mut()
            .filter(|upstream| upstream.asks_for_catalogue)
        {
            upstream.catalogue = CatalogueStream::Offered;
        }
    }

    /// After an error the stream has to be replaced. The next one gets the failed pages whole.
    pub(crate) fn take_catalogue_error(&mut self) -> Option<CatalogueError> {
        self.catalogue.error.take()
    }

    pub(super) fn on_catalogue_response(&mut self, response: Response) {
        let Some(CatalogueStream::Subscribed(subscription)) = self.catalogue_stream() else {
            return;
        };
        let upserted = response.resources.iter().map(|resource| &resource.name);
        let mut names = upserted.chain(&response.removed);
        let unanswered = subscription.unanswered.get_or_insert_default();
        unanswered.nonce = response.nonce;
        unanswered.has_manifest |= names.clone().any(|name| name == MANIFEST);
        unanswered.has_pages |= names.any(|name| name != MANIFEST);
        // The node repeats a NACKed manifest by a timer, as it does any other resource.
        if unanswered.has_manifest && !subscription.is_manifest_requested {
            self.all()
                .for_each(|resources| resources.retry_local_rejections());
        }
        let changes = self.catalogue.apply(response.resources, &response.removed);
        self.on_catalogue_changed(changes);
    }

    /// Makes the first response with listeners complete, because it may replace the catalogue. A
    /// node leaves out the listeners whose clusters are not warm, unless it has one to remove.
    /// It also has to respond then if nothing has changed, which confirms the configuration.
    pub(super) fn demand_all_listeners(&self, subscriptions: &mut [Request]) {
        let is_first = |request: &&mut Request| {
            request.type_url == LISTENER && !request.initial_versions.is_empty()
        };
        if (self.has_catalogue() || !self.freshness.is_confirmed)
            && let Some(first) = subscriptions.iter_mut().find(is_first)
        {
            first
                .initial_versions
                .insert(NO_LISTENER.to_owned(), UNKNOWN_VERSION.to_owned());
        }
    }

    /// The control plane has sent listeners.
    pub(super) fn note_listeners(&mut self) {
        if let Some(stream @ CatalogueStream::Absent) = self.catalogue_stream() {
            *stream = CatalogueStream::Replacing;
        }
    }

    /// Drops the catalogue when Envoy has the listeners of a control plane that sends none.
    pub(super) fn drop_unsupported_catalogue(&mut self) {
        let is_replaced = matches!(self.catalogue_stream(), Some(CatalogueStream::Replacing));
        if is_replaced && self.has_catalogue() && self.listeners.pending().next().is_none() {
            self.drop_catalogue();
        }
    }

    /// Whether Envoy has answered for all that was generated here. It answers for no cluster while
    /// another one warms, and the next pages must not wait for that.
    pub(super) fn is_settled(&self) -> bool {
        let is_cluster = |name: &Name| self.delays_catalogue(name);
        let is_listener = |name: &Name| {
            (self.listeners.is_local(name) || self.listeners.get(name).is_none())
                && !self.listeners.postponed.contains(name)
        };
        !self.clusters.pending().any(is_cluster)
            && !self.listeners.pending().any(is_listener)
            && !self
                .endpoints
                .pending()
                .any(|name| self.endpoints.is_local(name))
    }

    /// The first reason for which Envoy lacks something that the catalogue says.
    fn fault(&self) -> Option<String> {
        let types = [&self.clusters, &self.endpoints, &self.listeners];
        let rejections = types
            .into_iter()
            .flat_map(|resources| resources.local_rejections());
        let rejections = rejections.map(|(_, status)| status.message.clone());
        let mut reason = self
            .failures()
            .map(|(_, reason)| reason)
            .chain(rejections)
            .next()?;
        reason.truncate(reason.floor_char_boundary(MAX_REASON));
        Some(reason)
    }

    pub(super) fn catalogue_request(&mut self) -> Option<Request> {
        let upstream = self.upstream.as_ref()?;
        if self.node.is_empty() || self.catalogue.error.is_some() {
            return None;
        }
        let mut request = Request::default();
        match upstream.catalogue {
            CatalogueStream::Offered => {
                request.subscribe.push("*".to_owned());
                request.initial_versions = self.catalogue.versions();
                if let Some(version) = request.initial_versions.get_mut(MANIFEST)
                    && (!self.is_settled() || self.fault().is_some())
                {
                    UNKNOWN_VERSION.clone_into(version);
                }
                *self.catalogue_stream()? = CatalogueStream::Subscribed(Subscription::default());
            }
            CatalogueStream::Subscribed(_) if self.is_settled() => {
                let fault = self.fault();
                if let CatalogueStream::Subscribed(subscription) = self.catalogue_stream()? {
                    request = subscription.request(fault);
                }
            }
            _ => {}
        }
        (request != Request::default()).then(|| Request {
            type_url: TYPE_URL.to_owned(),
            ..request
        })
    }
}
