//! The exporter of spans against a collector that fails in chosen ways. The end-to-end tests use a
//! real one.

use crate::{Resource, SpanCounters, export_spans, settings::tests::read};
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use ikada_trace::Tracer;
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTracePartialSuccess, ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use parking_lot::Mutex;
use prost::Message;
use std::{collections::VecDeque, sync::Arc, time::Duration};
use tokio::{net::TcpListener, task::JoinHandle};
use tokio_util::sync::CancellationToken;

#[derive(Clone, Copy)]
enum Answer {
    Status(u16),
    /// 429 with a `Retry-After` of one hour.
    Throttle,
    RejectOne,
    Never,
}

struct Setup {
    tracer: Tracer,
    counters: SpanCounters,
    /// The number of spans in each request.
    requests: Arc<Mutex<Vec<usize>>>,
    stop: CancellationToken,
    exporter: JoinHandle<()>,
}

/// The collector gives these answers, and then accepts everything.
async fn start(answers: &[Answer], variables: &[(&str, &str)]) -> Setup {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let answers = Arc::new(Mutex::new(VecDeque::from(answers.to_vec())));
    let requests = Arc::<Mutex<Vec<usize>>>::default();
    let seen = requests.clone();
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        let answer = answers.lock().pop_front();
        let seen = seen.clone();
        async move {
            let request = ExportTraceServiceRequest::decode(
                request.into_body().collect().await.unwrap().to_bytes(),
            )
            .unwrap();
            seen.lock()
                .push(request.resource_spans[0].scope_spans[0].spans.len());
            let (status, rejected_spans) = match answer {
                None => (200, 0),
                Some(Answer::Status(status)) => (status, 0),
                Some(Answer::Throttle) => (429, 0),
                Some(Answer::RejectOne) => (200, 1),
                Some(Answer::Never) => std::future::pending().await,
            };
            let body = ExportTraceServiceResponse {
                partial_success: Some(ExportTracePartialSuccess {
                    rejected_spans,
                    error_message: String::new(),
                }),
            };
            let response = Response::builder()
                .status(status)
                .header("retry-after", if status == 429 { 3600 } else { 0 });
            Ok::<_, !>(
                response
                    .body(Full::new(Bytes::from(body.encode_to_vec())))
                    .unwrap(),
            )
        }
    });
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(
                hyper::server::conn::http1::Builder::new()
                    .serve_connection(hyper_util::rt::TokioIo::new(stream), service.clone()),
            );
        }
    });
    let settings = read(
        &[
            &[("~ENDPOINT", url.as_str()), ("~PROTOCOL", "http/protobuf")][..],
            variables,
        ]
        .concat(),
    )
    .traces
    .unwrap();
    let counters = SpanCounters::default();
    let stop = CancellationToken::new();
    let (tracer, queue) = Tracer::new(settings.sampler, settings.queue, counters.dropped.clone());
    let exporter = tokio::spawn(export_spans(
        settings,
        Resource::default(),
        queue,
        counters.clone(),
        stop.clone(),
    ));
    Setup {
        tracer,
        counters,
        requests,
        stop,
        exporter,
    }
}

impl Setup {
    fn record(&self, spans: usize) {
        (0..spans).for_each(|_| self.tracer.finish(self.tracer.start("PUT", None).unwrap()));
    }

    /// Waits until this many spans are exported or dropped, and returns those two counts and the
    /// failed requests.
    async fn settled(&self, spans: u64) -> [u64; 3] {
        let SpanCounters {
            exported,
            dropped,
            failures,
        } = &self.counters;
        let wait = async {
            while exported.get() + dropped.get() < spans {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), wait)
            .await
            .expect("every span is exported or dropped");
        [exported.get(), dropped.get(), failures.get()]
    }
}

#[tokio::test]
async fn only_a_temporary_failure_is_retried() {
    let answers = [
        Answer::Status(503),
        Answer::Status(200),
        Answer::Status(400),
        Answer::RejectOne,
    ];
    let setup = start(&answers, &[("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "4")]).await;
    setup.record(12);
    assert_eq!(setup.settled(12).await, [7, 5, 3]);
    assert_eq!(*setup.requests.lock(), [4, 4, 4, 4]);
}

#[tokio::test]
async fn a_collector_that_asks_for_a_pause_gets_no_request_during_it() {
    let setup = start(
        &[Answer::Throttle],
        &[("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "4")],
    )
    .await;
    setup.record(8);
    assert_eq!(setup.settled(8).await, [0, 8, 1]);
    assert_eq!(*setup.requests.lock(), [4]);
}

#[tokio::test]
async fn a_silent_collector_costs_the_spans_that_do_not_fit_into_the_queue() {
    let setup = start(
        &[Answer::Never],
        &[("OTEL_BSP_MAX_QUEUE_SIZE", "10"), ("~TIMEOUT", "2000")],
    )
    .await;
    setup.record(1000);
    let [exported, dropped, failures] = setup.settled(1000).await;
    assert!(
        (exported, dropped) == (10, 990) && failures > 0,
        "{exported} {dropped} {failures}"
    );
}

#[tokio::test]
async fn a_stop_sends_the_waiting_spans_and_does_not_wait_for_a_silent_collector() {
    let setup = start(
        &[Answer::Never],
        &[
            ("OTEL_BSP_SCHEDULE_DELAY", "3600000"),
            ("~TIMEOUT", "3600000"),
        ],
    )
    .await;
    setup.record(3);
    setup.stop.cancel();
    tokio::time::timeout(Duration::from_secs(60), setup.exporter)
        .await
        .unwrap()
        .unwrap();
    assert_eq!(*setup.requests.lock(), [3]);
}
