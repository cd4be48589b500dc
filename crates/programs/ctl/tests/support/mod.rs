//! The API over a store that lives in memory, and the corpus.

mod process;

pub use process::{ikadactl, table, text};

use async_trait::async_trait;
use axum::Router;
use ikada_admission::{DefaultsOptions, ensure_defaults};
use ikada_api::{ApiOptions, ApiState, ConfigInspector, InspectError, handle};
use ikada_fake_store::FakeStore;
use ikada_model::{Resource, rest};
use ikada_world::{Command, Replicator, World};
use serde_json::{Value, json};
use std::{fs, net::SocketAddr, path::Path, sync::Arc};

/// Knows no configuration.
pub struct NoInspector;

#[async_trait]
impl ConfigInspector for NoInspector {
    async fn config(&self, _: &str, _: &str, _: bool, _: bool) -> Result<Value, InspectError> {
        Err(InspectError::NotFound)
    }
}

/// The API and its store.
pub struct App {
    pub store: Arc<FakeStore>,
    pub router: Router,
}

impl App {
    pub fn new(options: ApiOptions) -> App {
        let store = FakeStore::new();
        let state = Arc::new(ApiState::new(store.clone(), Arc::new(NoInspector), options));
        let router = Router::new().fallback(move |request| handle(state.clone(), request));
        App { store, router }
    }
    /// A zone with everything that a control plane makes at start.
    pub async fn started(options: ApiOptions) -> App {
        let defaults = DefaultsOptions {
            settings: options.admission(),
            skip_tenant_resources: false,
            skip_mesh_creation: false,
            resources: vec![ikada_model::Resource::new(
                ikada_model::Key::new(ikada_model::Kind::Mesh, "", "default"),
                ikada_model::Json::default(),
            )],
            skip_hostname_generators: false,
            user_tokens: true,
            bootstrap_admin_token: true,
        };
        let app = App::new(options);
        for e in ensure_defaults(&defaults, &World::empty(), ikada_model::now())
            .await
            .unwrap()
        {
            app.store
                .propose(Command {
                    id: app.store.new_id(),
                    ops: e.ops,
                })
                .await
                .unwrap();
        }
        app
    }
}

/// An API on a port of its own.
pub struct ApiServer {
    pub app: Arc<App>,
    pub url: String,
}

pub async fn serve(app: App) -> ApiServer {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let router = app.router.clone();
    tokio::spawn(async move {
        axum::serve(
            listener,
            router.into_make_service_with_connect_info::<SocketAddr>(),
        )
        .await
    });
    ApiServer {
        app: Arc::new(app),
        url,
    }
}

pub fn mesh(name: &str) -> Resource {
    rest::from_value_verbatim(
        &json!({"type": "Mesh", "name": name, "skipCreatingInitialPolicies": ["*"]}),
    )
    .unwrap()
}

pub fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

/// Documents of a YAML stream; empty ones are dropped.
pub fn yaml(text: &str) -> Vec<Value> {
    let docs: Vec<Value> =
        serde_saphyr::from_multiple(text).unwrap_or_else(|e| panic!("YAML: {e}\n{text}"));
    docs.into_iter().filter(|d| !d.is_null()).collect()
}

pub fn bundle(text: &str) -> Vec<Resource> {
    yaml(text)
        .iter()
        .map(|d| rest::from_value_verbatim(d).unwrap())
        .collect()
}

/// First difference.
pub fn diff(want: &Value, have: &Value, at: &str) -> Option<String> {
    match (want, have) {
        (Value::Object(w), Value::Object(h)) => {
            for (k, v) in w {
                let Some(other) = h.get(k) else {
                    return Some(format!("{at}.{k}: missing, want {v}"));
                };
                if let Some(d) = diff(v, other, &format!("{at}.{k}")) {
                    return Some(d);
                }
            }
            h.iter()
                .find(|(k, _)| !w.contains_key(*k))
                .map(|(k, v)| format!("{at}.{k}: unexpected {v}"))
        }
        (Value::Array(w), Value::Array(h)) if w.len() == h.len() => w
            .iter()
            .zip(h)
            .enumerate()
            .find_map(|(i, (a, b))| diff(a, b, &format!("{at}[{i}]"))),
        (Value::Number(a), Value::Number(b)) if a.as_f64() == b.as_f64() => None,
        (a, b) if a == b => None,
        (a, b) => Some(format!("{at}: want {a} got {b}")),
    }
}
