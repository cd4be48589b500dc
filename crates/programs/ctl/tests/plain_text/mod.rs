//! `why` explains a Service that is outside the mesh because its Pods have no sidecar.

use crate::support::{App, bundle, ikadactl, mesh, serve, text};
use axum::routing::get;
use ikada_api::ApiOptions;
use ikada_api_types::{
    cause::Cause,
    check::{CheckReport, Severity},
    kubernetes::PlainTextService,
};

const CLIENT: &str = "
type: Dataplane
mesh: default
name: cart.shop
networking: {address: 192.0.2.1, inbound: [{port: 80, tags: {kuma.io/service: cart}}]}
";

/// An API whose check has the finding of a leader on Kubernetes about `bare` in `shop`.
fn app() -> App {
    let subject = PlainTextService::subject("shop", "bare");
    let finding =
        Cause::ServicePlainText.finding(Severity::Warning, subject, "it is plain", "Inject it.");
    let mut report = CheckReport::new(String::new(), false);
    report.add(finding.topic, &[finding]);
    let body = serde_json::to_string(&report).unwrap();

    let mut app = App::new(ApiOptions::default());
    app.router = app.router.route("/_check", get(async move || body));
    app
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn why_repeats_the_finding_about_the_called_service() {
    let dir = tempfile::tempdir().unwrap();
    let server = serve(app()).await;
    let resources = [vec![mesh("default")], bundle(CLIENT)].concat();
    server.app.store.preload(resources).await;

    let hint = "service/bare in shop is not in the mesh: it is plain. Inject it.";
    for (service, expected) in [
        ("bare.shop", hint),
        ("bare.shop.svc.cluster.local", hint),
        ("bare_shop_svc_80", hint),
        ("bare.other", "has no service named \"bare.other\""),
        ("bare", "has no service named \"bare\""),
    ] {
        let args = ["why", "cart.shop", service, "--address", &server.url];
        let output = ikadactl(dir.path(), &args.map(str::to_owned)).await;

        let printed = text(&output.stderr);
        assert!(!output.status.success(), "{service}");
        assert!(printed.contains(expected), "{service}: {printed}");
    }
}
