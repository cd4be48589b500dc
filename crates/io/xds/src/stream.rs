//! The task of one stream. It owns the stream's [`Machine`]; it ends when the client goes, breaks
//! the protocol or does not read, when the stream is ended from outside, or when the session's
//! snapshots end.

use crate::{
    extensions::Extensions,
    grpc::{Responses, Transport},
    listed::{self, ListedSubscription},
    machine::{Machine, Outgoing, Request, Update, Variant, Verdict},
    options::Options,
    response::Response,
    source::{CloseReason, Nack, Sent, Session, Source, StreamHandle, StreamOpen, Unacknowledged},
    type_url,
    wire::{DeltaRequest, ErrorDetail, FullRequest, Node, ReportRequest, decode},
};
use bytes::Bytes;
use envoy_types::pb::envoy::config::core::v3 as envoy_core;
use http_body::Body;
use ikada_first_use::{REPORT_TYPE, Report, listed::PAGES_TYPE};
use ikada_message::message;
use ikada_request_budget::grpc::{Messages, is_transport_error};
use std::{net::SocketAddr, pin::Pin, sync::Arc, task::Poll};
use tokio::{
    sync::oneshot,
    time::{Instant, sleep_until, timeout},
};
use tonic::Status;

/// Most bytes of an `error_detail` message that are looked at and passed on.
const MAX_ERROR_BYTES: usize = 8192;

/// Decodes a request of either variant into our form.
pub(crate) fn read_request(
    variant: Variant,
    message: Bytes,
) -> Result<(Option<Node>, Request), Status> {
    let request = |url: &str, response_nonce, detail, update| Request {
        type_url: type_url::shared(url),
        response_nonce,
        error: error(detail),
        update,
    };

    match variant {
        Variant::Delta => {
            let r: DeltaRequest = decode(message)?;
            let update = Update::Difference {
                subscribe: r.resource_names_subscribe,
                unsubscribe: r.resource_names_unsubscribe,
                initial: r.initial_resource_versions,
            };
            let request = request(&r.type_url, r.response_nonce, r.error_detail, update);
            Ok((r.node, request))
        }
        Variant::StateOfTheWorld => {
            let r: FullRequest = decode(message)?;
            let update = Update::Full {
                names: r.resource_names,
                version_info: r.version_info,
            };
            let request = request(&r.type_url, r.response_nonce, r.error_detail, update);
            Ok((r.node, request))
        }
    }
}

fn error(detail: Option<ErrorDetail>) -> Option<String> {
    detail.map(|s| {
        let mut message = s.message;
        message.truncate(message.floor_char_boundary(MAX_ERROR_BYTES));
        // Envoy quotes the resource that it rejects, and the message goes into logs and insights.
        if let Some(at) = message.find("PRIVATE KEY") {
            message.replace_range(at.., "[a key and the rest of the message are left out]");
        }
        message
    })
}

/// What the transport knows of a stream.
pub(crate) struct Incoming<B> {
    pub id: u64,
    pub variant: Variant,
    pub requests: Messages<B>,
    pub credential: Result<Option<String>, Status>,
    pub peer: Option<SocketAddr>,
    pub revision: Option<u64>,
    pub stage: Option<String>,
    pub permit: Option<crate::StreamPermit>,
}

/// The task of a stream.
pub(crate) async fn run<S: Source, B>(
    source: Arc<S>,
    options: Arc<Options>,
    incoming: Incoming<B>,
    responses: Responses,
) where
    B: Body<Data = Bytes> + Unpin + Send + 'static,
    B::Error: Into<tonic::codegen::StdError>,
{
    let end = match open(&source, &options, incoming, &responses).await {
        // By reference: what is handed to an async function by value has two places in its state.
        Ok(mut opened) => opened.serve(&options, &responses).await,
        Err(end) => end,
    };
    responses.end(end);
}

/// Calls [`Session::closed`] once, also when the task is dropped.
struct Closing<S: Session> {
    session: S,
    reason: CloseReason,
}

impl<S: Session> Drop for Closing<S> {
    fn drop(&mut self) {
        self.session.closed(&self.reason);
    }
}

/// The first request of a stream.
enum First {
    Request(Request),
    Report { report: Report, nonce: String },
}

/// A stream whose client is known.
struct Opened<S: Session, B> {
    closing: Closing<S>,
    requests: Messages<B>,
    /// Until it is served.
    first: Option<Box<First>>,
    node_id: Box<str>,
    handle: StreamHandle,
    id: u64,
    variant: Variant,
}

/// The first request, and what the source says to it. Boxed, as all that is needed only then: what
/// is kept across a wait is kept as long as the stream lives. `Err` = how the stream ends.
async fn open<S: Source, B>(
    source: &Arc<S>,
    options: &Options,
    incoming: Incoming<B>,
    responses: &Responses,
) -> Result<Box<Opened<S::Session, B>>, Option<Status>>
where
    B: Body<Data = Bytes> + Unpin + Send + 'static,
    B::Error: Into<tonic::codegen::StdError>,
{
    let opening = async move {
        let Incoming {
            id,
            variant,
            mut requests,
            credential,
            peer,
            revision,
            stage,
            permit,
        } = incoming;
        let checked = match &credential {
            Ok(credential) => source.check_credential(credential.as_deref()).await,
            Err(status) => Err(status.clone()),
        };
        let first = match timeout(
            options.first_request_timeout,
            requests.first_message(checked),
        )
        .await
        {
            Ok(Ok(Some(first))) => first,
            Ok(Ok(None)) => return Err(None),
            Ok(Err(status)) => return Err(Some(status)),
            Err(_) => {
                return Err(Some(Status::deadline_exceeded(format!(
                    "no request within {:?}",
                    options.first_request_timeout
                ))));
            }
        };
        // The message holds its share of the budget until the node is admitted, because its decoded
        // form is kept until then.
        let _reserved = first.clone();
        let extensions = Extensions::of_request(first.clone(), variant == Variant::Delta);
        let report = match variant {
            Variant::Delta => decode::<ReportRequest>(first.clone()).map_err(Some)?.report,
            Variant::StateOfTheWorld => None,
        };
        let (node, first) = read_request(variant, first).map_err(Some)?;
        let Some(node) = node.filter(|n| !n.id.is_empty()) else {
            return Err(Some(Status::invalid_argument(
                "the first request of a stream must carry the node and its id",
            )));
        };
        let node = message!(envoy_core::Node {
            id: node.id,
            metadata: node.metadata,
        });
        let credential = credential.map_err(Some)?;
        let handle = StreamHandle::default();
        let node_id = node.id.as_str().into();
        let resumes =
            matches!(&first.update, Update::Difference { initial, .. } if !initial.is_empty());
        let returns = resumes
            || matches!(
                &first.update,
                Update::Full { version_info, .. } if !version_info.is_empty()
            );
        let first = match &report {
            Some(report) if &*first.type_url == REPORT_TYPE => First::Report {
                report: report.clone(),
                nonce: first.response_nonce,
            },
            _ => First::Request(first),
        };
        let open = StreamOpen {
            stream_id: id,
            node,
            extensions,
            credential,
            resumes,
            returns,
            report,
            delta: variant == Variant::Delta,
            peer,
            revision,
            stage,
            handle: handle.clone(),
            permit,
        };
        let session = tokio::select! {
            session = source.open(open) => session.map_err(Some)?,
            status = handle.ended() => return Err(Some(status)),
        };
        // The reason is replaced when the stream ends in a regular way.
        let closing = Closing {
            session,
            reason: CloseReason::Ended("the server stopped".to_owned()),
        };
        Ok(Box::new(Opened {
            closing,
            requests,
            first: Some(Box::new(first)),
            node_id,
            handle,
            id,
            variant,
        }))
    };
    tokio::select! {
        opened = Box::pin(opening) => opened,
        () = responses.changed(Transport::Idle) => Err(None),
    }
}

impl<S: Session, B> Opened<S, B>
where
    B: Body<Data = Bytes> + Unpin + Send + 'static,
    B::Error: Into<tonic::codegen::StdError>,
{
    async fn serve(&mut self, options: &Arc<Options>, responses: &Responses) -> Option<Status> {
        let first = self.first.take()?;
        let machine = Machine::new(self.variant, options.clone())
            .with_drain_time(self.closing.session.drain_time());
        let mut stream = Stream {
            session: &self.closing.session,
            options,
            responses,
            node_id: &self.node_id,
            machine,
            unread_since: None,
            question: None,
            listed: None,
        };
        let (reason, status) = stream.serve(&mut self.requests, first, &self.handle).await;
        tracing::debug!(stream = self.id, %reason, "Stream ended.");
        self.closing.reason = reason;
        status
    }
}

type End = (CloseReason, Option<Status>);

struct Stream<'a, S: Session> {
    session: &'a S,
    options: &'a Options,
    responses: &'a Responses,
    node_id: &'a str,
    machine: Machine,
    /// Since when the transport has taken nothing of the response that it has; as known when this
    /// was looked at last.
    unread_since: Option<Instant>,
    question: Option<Box<Question>>,
    listed: Option<Box<ListedSubscription>>,
}

/// A report that is answered when the client has its current endpoints.
struct Question {
    nonce: u64,
    /// Closes when the snapshot has them. It is `None` from then on.
    outdated: Option<oneshot::Receiver<()>>,
}

/// Waits until the snapshot has what the question waits for, and forever if it waits for nothing.
fn renewed(question: &mut Option<Box<Question>>) -> impl Future<Output = ()> {
    std::future::poll_fn(move |cx| {
        let Some(question) = question.as_mut() else {
            return Poll::Pending;
        };
        let Some(outdated) = question.outdated.as_mut() else {
            return Poll::Pending;
        };
        Pin::new(outdated)
            .poll(cx)
            .map(|_| question.outdated = None)
    })
}

impl<S: Session> Stream<'_, S> {
    async fn serve<B>(
        &mut self,
        requests: &mut Messages<B>,
        first: Box<First>,
        handle: &StreamHandle,
    ) -> End
    where
        B: Body<Data = Bytes> + Unpin + Send + 'static,
        B::Error: Into<tonic::codegen::StdError>,
    {
        let mut snapshots = self.session.snapshots();
        if let Some(s) = snapshots.borrow_and_update().clone() {
            self.machine.on_snapshot(s);
        }
        if let Err(end) = self.on_first(*first) {
            return end;
        }
        loop {
            let next = match self.send() {
                Ok(next) => next,
                Err(end) => return end,
            };
            let transport = if self.unread_since.is_some() {
                Transport::Busy
            } else {
                Transport::Idle
            };
            let wake = self.wake_at(next);
            tokio::select! {
                message = requests.message() => {
                    let message = match message {
                        Ok(Some(message)) => message,
                        Ok(None) => return (CloseReason::Client(String::new()), None),
                        Err(status) if is_transport_error(&status) => return (CloseReason::Client(format!(": {}", status.message())), None),
                        Err(status) => return (CloseReason::Refused(status.message().to_owned()), Some(status)),
                    };
                    if let Err(end) = self.on_message(&message) {
                        return end;
                    }
                }
                () = renewed(&mut self.question) => {
                    if let Some(s) = snapshots.borrow_and_update().clone().filter(|s| Some(s.digest()) != self.machine.digest()) {
                        self.machine.on_snapshot(s);
                    }
                }
                changed = snapshots.changed() => {
                    if changed.is_err() {
                        return (CloseReason::SourceGone, Some(Status::unavailable("the source of resources is gone")));
                    }
                    if let Some(s) = snapshots.borrow_and_update().clone() {
                        self.machine.on_snapshot(s);
                    }
                }
                () = listed::notified(&mut self.listed) => {}
                status = handle.ended() => return (CloseReason::Ended(status.message().to_owned()), Some(status)),
                () = self.responses.changed(transport) => {}
                () = sleep_until(wake.unwrap_or_else(Instant::now)), if wake.is_some() => {
                    if let Err(end) = self.on_time() {
                        return end;
                    }
                }
            }
        }
    }

    /// Sends what can be sent now. Returns when there may be more without a request or snapshot,
    /// seen from the very moment at which there was nothing: a hold that ends between two looks at
    /// the clock would be waited for by neither. `None` also while the transport is busy, which
    /// wakes by itself.
    fn send(&mut self) -> Result<Option<Instant>, End> {
        loop {
            match self.responses.state() {
                Transport::Idle => self.unread_since = None,
                Transport::Busy => return Ok(None),
                Transport::Gone => return Err((CloseReason::Client(String::new()), None)),
            }
            let now = Instant::now();
            let out = self.machine.next(now);
            while let Some((type_url, names)) = self.machine.missing() {
                self.session.on_missing(&type_url, &names);
            }
            let Some(mut out) = out else {
                if let Some(answer) = self.answer().or_else(|| self.next_listed()) {
                    self.responses.send(answer);
                    self.unread_since = Some(now);
                    continue;
                }
                if let Some(digest) = self.machine.synced() {
                    self.session.on_synced(digest);
                }
                return Ok(self.machine.wake_at(now));
            };
            self.machine
                .fill_pages(&mut out)
                .map_err(|refusal| refused(refusal.to_string()))?;
            let nonce = out.nonce.to_string();
            let sent = Sent {
                type_url: &out.type_url.clone(),
                nonce: &nonce,
                resources: out.resources.len(),
                removed: out.removed.len(),
                bytes: out.resources.iter().map(|e| e.body_length()).sum(),
                snapshot: self.machine.digest().unwrap_or(0),
            };
            let Some(response) =
                Response::new(self.machine.variant(), out, &self.options.identifier)
            else {
                return Err((
                    CloseReason::Ended("too large".to_owned()),
                    Some(Status::resource_exhausted("a response has more than 4 GiB")),
                ));
            };
            self.responses.send(response);
            self.options.counts(self.machine.variant()).sent();
            self.unread_since = Some(now);
            self.session.on_sent(&sent);
        }
    }

    /// The answer to a report, once the client has its current endpoints and pages. The client does
    /// not ACK it.
    fn answer(&mut self) -> Option<Response> {
        let question = self
            .question
            .take_if(|question| question.outdated.is_none() && self.machine.can_answer_report())?;
        let out = Outgoing {
            type_url: REPORT_TYPE.into(),
            nonce: question.nonce,
            version: 0,
            resources: Vec::new(),
            removed: Vec::new(),
        };
        Response::new(Variant::Delta, out, &self.options.identifier)
    }

    fn next_listed(&mut self) -> Option<Response> {
        let out = self.listed.as_mut()?.next(self.session)?;
        self.options.counts(Variant::Delta).sent();
        Response::new(Variant::Delta, out, &self.options.identifier)
    }

    fn on_listed_request(&mut self, request: &Request) -> Result<(), End> {
        request
            .check(self.options.max_names)
            .map_err(|refusal| refused(refusal.to_string()))?;

        match &mut self.listed {
            Some(listed) => listed.on_request(request, self.session),
            None => self.listed = Some(Box::new(ListedSubscription::new(request, self.session))),
        }
        Ok(())
    }

    fn on_message(&mut self, message: &Bytes) -> Result<(), End> {
        let unreadable = |status: Status| {
            (
                CloseReason::Refused(status.message().to_owned()),
                Some(status),
            )
        };
        let variant = self.machine.variant;
        let (node, request) = read_request(variant, message.clone()).map_err(unreadable)?;
        self.check_node(node)?;
        if variant != Variant::Delta || &*request.type_url != REPORT_TYPE {
            return self.on_request(request);
        }
        let report = decode::<ReportRequest>(message.clone())
            .map_err(unreadable)?
            .report;
        self.on_report(report.unwrap_or_default(), &request.response_nonce);
        Ok(())
    }

    fn on_first(&mut self, first: First) -> Result<(), End> {
        match first {
            First::Request(request) => self.on_request(request)?,
            First::Report { report, nonce } => self.on_report(report, &nonce),
        }
        Ok(())
    }

    fn on_report(&mut self, report: Report, nonce: &str) {
        self.options.counts(Variant::Delta).received();
        let outdated = self.session.on_report(report);
        // A report without a nonce does not cancel an earlier question.
        let nonce = nonce
            .parse()
            .ok()
            .or_else(|| self.question.as_ref().map(|question| question.nonce));
        self.question = nonce.map(|nonce| Box::new(Question { nonce, outdated }));
    }

    fn check_node(&self, node: Option<Node>) -> Result<(), End> {
        match node {
            Some(node) if !node.id.is_empty() && node.id != self.node_id => Err(refused(format!(
                "stream was authenticated for ID {}. Received request is for node with ID {}. \
                 Node ID cannot be changed after stream is initialized",
                self.node_id, node.id
            ))),
            _ => Ok(()),
        }
    }

    fn on_request(&mut self, mut request: Request) -> Result<(), End> {
        self.options.counts(self.machine.variant()).received();
        if self.machine.variant == Variant::Delta && &*request.type_url == PAGES_TYPE {
            return self.on_listed_request(&request);
        }

        let type_url = request.type_url.clone();
        if let Update::Difference { initial, .. } = &request.update
            && !self.machine.knows(&type_url)
        {
            self.session.on_first(&type_url, initial);
        }
        let is_applied_in_parts = matches!(
            &*type_url,
            type_url::CLUSTER | type_url::LISTENER | type_url::ROUTE
        );
        if is_applied_in_parts
            && !self.machine.knows(&type_url)
            && request.update.has_versions()
            && self.session.rejected_before()
        {
            request.update.forget_versions();
        }
        match self.machine.on_request(request, Instant::now()) {
            Err(refusal) => return Err(refused(refusal.to_string())),
            Ok(None) => {}
            Ok(Some(Verdict::Ack { nonce })) => self.session.on_ack(&type_url, &nonce.to_string()),
            Ok(Some(Verdict::Nack {
                nonce,
                message,
                rejected,
                is_retry,
            })) => {
                self.session.on_nack(&Nack {
                    type_url: &type_url,
                    nonce: &nonce.to_string(),
                    message: &message,
                    rejected: &rejected,
                    is_retry,
                });
            }
        }
        Ok(())
    }

    fn wake_at(&self, next: Option<Instant>) -> Option<Instant> {
        let unread = self
            .unread_since
            .map(|since| since + self.options.write_timeout);
        let stuck = self
            .machine
            .unanswered_since()
            .map(|since| since + self.options.stuck_timeout);
        [next, self.machine.overdue_at(), unread, stuck]
            .into_iter()
            .flatten()
            .min()
    }

    fn on_time(&mut self) -> Result<(), End> {
        let now = Instant::now();
        while let Some((type_url, nonce, age)) = self.machine.overdue(now) {
            self.session.on_unacknowledged(&Unacknowledged {
                type_url: &type_url,
                nonce: &nonce.to_string(),
                age,
            });
        }
        if self
            .machine
            .unanswered_since()
            .is_some_and(|since| now.saturating_duration_since(since) >= self.options.stuck_timeout)
        {
            let reason = CloseReason::Stuck(self.options.stuck_timeout);
            let status = Status::deadline_exceeded(reason.to_string());
            return Err((reason, Some(status)));
        }
        // Who reads slowly but steadily is not stuck.
        self.unread_since = self.unread_since.map(|since| {
            self.responses
                .taken()
                .map_or(since, |taken| taken.max(since))
        });
        match self.unread_since {
            Some(since)
                if now.saturating_duration_since(since) >= self.options.write_timeout
                    && self.responses.state() == Transport::Busy =>
            {
                let reason = CloseReason::SlowReader(self.options.write_timeout);
                let status = Status::deadline_exceeded(reason.to_string());
                Err((reason, Some(status)))
            }
            _ => Ok(()),
        }
    }
}

fn refused(text: String) -> End {
    (
        CloseReason::Refused(text.clone()),
        Some(Status::invalid_argument(text)),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Interner, Resource, SnapshotBuilder,
        grpc::{ResponseBody, pipe},
        snapshot::Snapshot,
    };
    use http_body::Frame;
    use prost::Message;
    use std::time::Duration;
    use tokio::sync::watch;
    use tokio_stream::StreamExt;

    struct Nowhere;
    #[async_trait::async_trait]
    impl Source for Nowhere {
        type Session = Nobody;
        async fn open(&self, _: StreamOpen) -> Result<Nobody, Status> {
            Ok(Nobody)
        }
    }
    struct Nobody;
    impl Session for Nobody {
        fn snapshots(&self) -> watch::Receiver<Option<Arc<Snapshot>>> {
            watch::channel(None).1
        }
    }

    /// Has one large cluster for everybody.
    struct Large(watch::Sender<Option<Arc<Snapshot>>>);
    #[async_trait::async_trait]
    impl Source for Large {
        type Session = LargeSession;
        async fn open(&self, _: StreamOpen) -> Result<LargeSession, Status> {
            Ok(LargeSession(self.0.subscribe()))
        }
    }
    struct LargeSession(watch::Receiver<Option<Arc<Snapshot>>>);
    impl Session for LargeSession {
        fn snapshots(&self) -> watch::Receiver<Option<Arc<Snapshot>>> {
            self.0.clone()
        }
    }

    async fn frame(body: &mut ResponseBody) -> Option<Frame<Bytes>> {
        std::future::poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx))
            .await
            .transpose()
            .unwrap_or_default()
    }

    #[tokio::test(start_paused = true)]
    async fn who_reads_slowly_but_steadily_gets_everything() {
        let interner = Interner::default();
        let mut builder = SnapshotBuilder::new(&interner);
        builder.insert(Resource {
            name: "x".into(),
            type_url: type_url::CLUSTER,
            version: 1,
            body: vec![7; 100 << 10].into(),
        });
        let source = Arc::new(Large(
            watch::channel(Some(Arc::new(builder.build().unwrap()))).0,
        ));
        let first = DeltaRequest {
            node: Some(Node {
                id: "m.slow".into(),
                ..Node::default()
            }),
            type_url: type_url::CLUSTER.into(),
            ..DeltaRequest::default()
        }
        .encode_to_vec();
        let message = [
            &[0][..],
            &u32::try_from(first.len()).unwrap().to_be_bytes(),
            &first,
        ]
        .concat();
        let requests = tokio_stream::once(Ok::<_, !>(Frame::data(Bytes::from(message))))
            .chain(tokio_stream::pending());
        let incoming = Incoming {
            id: 1,
            variant: Variant::Delta,
            requests: intake().messages(http_body_util::StreamBody::new(requests)),
            credential: Ok(None),
            peer: None,
            revision: None,
            stage: None,
            permit: None,
        };
        let (responses, mut body) = pipe();
        let options = Arc::new(Options {
            write_timeout: Duration::from_secs(30),
            ..Options::default()
        });
        let task = tokio::spawn(run(source, options, incoming, responses));
        // A piece of 16 KiB every 20 s: the whole takes longer than the limit.
        let mut bytes = 0;
        while bytes < 100 << 10 {
            let piece = frame(&mut body)
                .await
                .unwrap()
                .into_data()
                .expect("the stream must not end before everything was read");
            bytes += piece.len();
            tokio::time::sleep(Duration::from_secs(20)).await;
        }
        assert!(!task.is_finished());
    }

    fn intake() -> ikada_request_budget::grpc::Intake {
        ikada_request_budget::grpc::Intake::new(Default::default(), 1 << 20)
    }

    #[test]
    fn a_key_that_envoy_quotes_in_a_nack_is_not_passed_on() {
        let message =
            "invalid cluster: inline_string: \"-----BEGIN EC PRIVATE KEY-----\\nMHcC\"".to_owned();
        let kept = error(Some(ErrorDetail { message })).unwrap();
        assert!(
            kept.starts_with("invalid cluster") && !kept.contains("MHcC"),
            "{kept}"
        );
    }

    /// Ten thousand idle streams have ten thousand of these.
    #[test]
    fn a_stream_is_small() {
        let requests = intake().messages(http_body_util::Empty::<Bytes>::new());
        let incoming = Incoming {
            id: 1,
            variant: Variant::Delta,
            requests,
            credential: Ok(None),
            peer: None,
            revision: None,
            stage: None,
            permit: None,
        };
        let task = run(Arc::new(Nowhere), Arc::default(), incoming, pipe().0);
        let size = std::mem::size_of_val(&task);
        assert!(size <= 2048, "the task of a stream has {size} bytes");
    }
}
