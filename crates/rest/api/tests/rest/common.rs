//! A control plane's API over a store that lives in memory, and the corpus' rules of comparison.

use async_trait::async_trait;
use axum::{Router, body::Body, extract::ConnectInfo};
use http::{HeaderMap, Request, StatusCode};
use http_body_util::BodyExt;
use ikada_admission::{DefaultsOptions, Ensure, ensure_defaults};
use ikada_api::{ApiOptions, ApiState, ConfigInspector, InspectError, handle};
use ikada_fake_store::FakeStore;
use ikada_model::{Resource, Timestamp, rest};
use ikada_request_budget::{Load, Memory};
use ikada_world::{Command, Replicator, World};
use serde_json::Value;
use std::{fs, net::SocketAddr, path::Path, sync::Arc};
use tokio::sync::OnceCell;
use tower::ServiceExt;

/// Knows one dataplane, `shown`; panics for `boom`.
pub struct FixedInspector;

#[async_trait]
impl ConfigInspector for FixedInspector {
    async fn config(
        &self,
        mesh: &str,
        name: &str,
        shadow: bool,
        include_diff: bool,
    ) -> Result<Value, InspectError> {
        match name {
            "shown" => {
                Ok(serde_json::json!({"mesh": mesh, "shadow": shadow, "diff": include_diff}))
            }
            "boom" => panic!("an inspector that fails"),
            _ => Err(InspectError::NotFound),
        }
    }
}

#[derive(Debug)]
struct FreeMemory(u64);

impl Memory for FreeMemory {
    fn limit(&self) -> Option<u64> {
        Some(self.0)
    }
    fn free(&self) -> Option<u64> {
        Some(self.0)
    }
    fn reclaim(&self) {}
}

/// The API and its store.
pub struct App {
    pub store: Arc<FakeStore>,
    pub state: ApiState,
    pub router: Router,
}

/// An answer.
#[derive(Debug)]
pub struct Answer {
    pub status: u16,
    pub headers: HeaderMap,
    pub text: String,
}

impl Answer {
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.text)
            .unwrap_or_else(|e| panic!("not JSON ({e}): {:?}", self.text))
    }
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |v| v.to_str().unwrap())
    }
}

pub const LOCAL: &str = "127.0.0.1:50000";
pub const REMOTE: &str = "192.0.2.7:50000";
pub const HOST: &str = "localhost:5681";

impl App {
    pub fn new(options: ApiOptions) -> App {
        App::of(options, |state| state)
    }
    pub fn of(options: ApiOptions, change: impl FnOnce(ApiState) -> ApiState) -> App {
        let store = FakeStore::new();
        let state = change(ApiState::new(
            store.clone(),
            Arc::new(FixedInspector),
            options,
        ));
        let shared = Arc::new(state.clone());
        App {
            store,
            router: Router::new().fallback(move |request| handle(shared.clone(), request)),
            state,
        }
    }
    /// A zone with everything that a control plane makes at start. The keys are made once for all
    /// tests of a binary.
    pub async fn started(options: ApiOptions) -> App {
        static OPS: OnceCell<Vec<Ensure>> = OnceCell::const_new();
        let o = DefaultsOptions {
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
        let own = OnceCell::new();
        let cache = if o.settings.mesh_labels.is_empty() {
            &OPS
        } else {
            &own
        };
        let all = cache
            .get_or_try_init(|| async {
                ensure_defaults(&o, &World::empty(), ikada_model::now()).await
            })
            .await;
        for e in all.unwrap() {
            app.store
                .propose(Command {
                    id: app.store.new_id(),
                    ops: e.ops.clone(),
                })
                .await
                .unwrap();
        }
        app
    }
    /// The same API and store on a node with this many MiB, all of them free.
    pub fn with_memory(&self, mib: u64) -> App {
        let mut state = self.state.clone();
        state.load = Load::new(FreeMemory(mib << 20));
        let shared = Arc::new(state.clone());
        App {
            store: self.store.clone(),
            router: Router::new().fallback(move |request| handle(shared.clone(), request)),
            state,
        }
    }
    /// A request from this machine, with JSON when there is a body.
    pub async fn send(&self, method: &str, path: &str, body: Option<&[u8]>) -> Answer {
        let headers: &[(&str, &str)] = if body.is_some() {
            &[("content-type", "application/json")]
        } else {
            &[]
        };
        self.request(
            method,
            path,
            headers,
            body.unwrap_or_default().to_vec(),
            LOCAL,
        )
        .await
    }
    pub async fn request(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: Vec<u8>,
        peer: &str,
    ) -> Answer {
        let all: Vec<_> = [("host", HOST)]
            .into_iter()
            .chain(headers.iter().copied())
            .collect();
        self.request_to(method, path, &all, body, peer).await
    }
    /// The same with a `host` of its own among the headers.
    pub async fn request_to(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: Vec<u8>,
        peer: &str,
    ) -> Answer {
        let mut rq = Request::builder().method(method).uri(path);
        for (k, v) in headers {
            rq = rq.header(*k, *v);
        }
        if !body.is_empty() {
            rq = rq.header("content-length", body.len());
        }
        let mut rq = rq
            .body(Body::from(body))
            .unwrap_or_else(|e| panic!("{method} {path}: {e}"));
        rq.extensions_mut()
            .insert(ConnectInfo(peer.parse::<SocketAddr>().unwrap()));
        let response = self.router.clone().oneshot(rq).await.unwrap();
        let (parts, body) = response.into_parts();
        let bytes = body.collect().await.unwrap().to_bytes();
        Answer {
            status: parts.status.as_u16(),
            headers: parts.headers,
            text: String::from_utf8(bytes.to_vec()).unwrap(),
        }
    }
    pub async fn get(&self, path: &str) -> Answer {
        self.send("GET", path, None).await
    }
    pub async fn put(&self, path: &str, body: &Value) -> Answer {
        self.send("PUT", path, Some(body.to_string().as_bytes()))
            .await
    }
    /// A PUT that has to work.
    pub async fn store(&self, path: &str, body: &Value) {
        let a = self.put(path, body).await;
        assert!(
            matches!(
                StatusCode::from_u16(a.status),
                Ok(StatusCode::OK | StatusCode::CREATED)
            ),
            "PUT {path}: {} {}",
            a.status,
            a.text
        );
    }
}

pub fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

/// Documents of a YAML stream; empty ones are dropped.
pub fn yaml(text: &str) -> Vec<Value> {
    let docs =
        ikada_model::yaml::parse_documents(text).unwrap_or_else(|e| panic!("YAML: {e}\n{text}"));
    docs.into_iter().filter(|d| !d.is_null()).collect()
}

pub fn bundle(text: &str) -> Vec<Resource> {
    yaml(text.trim_end())
        .iter()
        .map(|d| rest::from_value_verbatim(d).unwrap())
        .collect()
}

/// Blanks times.
pub fn mask(text: &str) -> String {
    let times = regex::Regex::new(r#"\d{4}-\d{2}-\d{2}T\d{2}:\d{2}:\d[^"]+"#).unwrap();
    times
        .replace_all(text, Timestamp::ZERO.to_string())
        .into_owned()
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
        (Value::Array(w), Value::Array(h)) => {
            if let Some(d) = w
                .iter()
                .zip(h)
                .enumerate()
                .find_map(|(i, (a, b))| diff(a, b, &format!("{at}[{i}]")))
            {
                return Some(d);
            }
            (w.len() != h.len())
                .then(|| format!("{at}: want {} elements, got {}", w.len(), h.len()))
        }
        (Value::Number(a), Value::Number(b)) if a.as_f64() == b.as_f64() => None,
        (a, b) if a == b => None,
        (a, b) => Some(format!("{at}: want {a} got {b}")),
    }
}
