//! Follows one collection of the API server.

use crate::api::{Api, ApiError, Collection, NAMESPACES};
use futures::StreamExt;
use ikada_k8s_resources::Metadata;
use ikada_model::Json;
use ikada_net::backoff::Backoff;
use kube::{
    api::{ApiResource, DynamicObject},
    runtime::watcher::{self, Event},
};
use serde_json::Value;
use std::time::Duration;
use tokio::{
    sync::mpsc::{Receiver, Sender, channel},
    time::Instant,
};

/// The updates that may wait for their receiver. Further ones wait in the API server.
const QUEUE: usize = 256;
/// The API server ends a watch after this many seconds, and the next one resumes it. Only that
/// reveals a connection whose packets are dropped.
const RENEWAL: u32 = 45;
const BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(250), Duration::from_secs(10)).with_jitter(0.5..=1.0);
/// A watch that has lasted this long resets the backoff.
const STABLE_AFTER: Duration = Duration::from_secs(20);

/// A throttled watch resumes where it was for this long, before it counts as failed.
const THROTTLING: Duration = Duration::from_secs(60);

/// What to watch.
#[derive(Clone)]
pub struct Watch {
    pub collection: Collection,
    /// Empty for all namespaces.
    pub namespace: String,
    /// A field selector.
    pub fields: String,
}

impl Watch {
    /// All objects of a collection.
    pub fn all(collection: Collection) -> Watch {
        Watch {
            collection,
            namespace: String::new(),
            fields: String::new(),
        }
    }

    fn object(&self, mut object: DynamicObject) -> Value {
        object.metadata.managed_fields = None;
        if let Some(annotations) = &mut object.metadata.annotations {
            annotations.remove("kubectl.kubernetes.io/last-applied-configuration");
        }
        let mut fields = if let Value::Object(fields) = object.data {
            fields
        } else {
            serde_json::Map::new()
        };
        // The items of a list of a built-in kind lack their type.
        fields.insert("apiVersion".to_owned(), self.collection.api_version.into());
        fields.insert("kind".to_owned(), self.collection.kind.into());
        fields.insert(
            "metadata".to_owned(),
            serde_json::to_value(object.metadata).unwrap_or_default(),
        );
        Value::Object(fields)
    }
}

/// What a watch reports. After `Missing` or `Failed`, the next change is a `Listed`.
#[derive(Debug)]
pub enum Update {
    /// These are all objects, as text, which takes a fraction of a tree's memory.
    /// `cluster` is the uid of the namespace `kube-system` of the cluster that has them.
    Listed {
        objects: Vec<Json>,
        cluster: String,
    },
    Applied(Value),
    Deleted(Value),
    /// The API server does not have this kind.
    Missing,
    Failed(String),
}

type Updates = Sender<(Collection, Update)>;

/// Starts watches that end when the receiver is dropped.
pub(crate) fn start(
    api: &Api,
    watches: impl IntoIterator<Item = Watch>,
) -> Receiver<(Collection, Update)> {
    let (sender, receiver) = channel(QUEUE);
    for watch in watches {
        tokio::spawn(run(api.clone(), watch, sender.clone()));
    }
    receiver
}

/// Lists and watches until the receiver is dropped. After an error it lists again, because another
/// cluster may answer by then.
async fn run(api: Api, watch: Watch, updates: Updates) {
    let retried = async {
        let mut backoff = BACKOFF;
        loop {
            let began = Instant::now();
            let error = follow(&api, &watch, &updates).await;
            let update = if error.is(404) {
                Update::Missing
            } else {
                Update::Failed(error.to_string())
            };
            updates.send((watch.collection, update)).await.ok();
            if began.elapsed() > STABLE_AFTER {
                backoff.reset();
            }
            backoff.wait().await;
        }
    };
    tokio::select! {
        () = updates.closed() => {}
        () = retried => {}
    }
}

pub(crate) async fn cluster_uid(api: &Api) -> Result<String, ApiError> {
    let namespace = api
        .get(NAMESPACES, "", "kube-system")
        .await?
        .unwrap_or_default();
    Some(Metadata::of(&namespace).uid)
        .filter(|uid| !uid.is_empty())
        .ok_or_else(|| ApiError::Unreachable("it has no namespace kube-system yet".to_owned()))
}

fn is_throttled(error: &watcher::Error) -> bool {
    match error {
        watcher::Error::WatchError(status)
        | watcher::Error::WatchStartFailed(kube::Error::Api(status)) => status.code == 429,
        _ => false,
    }
}

/// A series of answers with the status 429.
#[derive(Default)]
struct Throttling {
    /// The times of the first and of the last answer, and the next pause.
    series: Option<(Instant, Instant, Backoff)>,
}

impl Throttling {
    /// Waits before the next attempt. Returns `false` if the series has lasted too long.
    async fn wait(&mut self) -> bool {
        let now = Instant::now();
        self.series
            .take_if(|(_, last, _)| now - *last > STABLE_AFTER * 2);
        let (first, last, backoff) = self.series.get_or_insert((now, now, BACKOFF));
        if now - *first > THROTTLING {
            return false;
        }
        backoff.wait().await;
        *last = Instant::now();
        true
    }
}

/// Returns the first error, except for a short time of throttling.
async fn follow(api: &Api, watch: &Watch, updates: &Updates) -> ApiError {
    let Collection {
        api_version,
        kind,
        plural,
    } = watch.collection;
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let resource = ApiResource {
        group: group.into(),
        version: version.into(),
        api_version: api_version.into(),
        kind: kind.into(),
        plural: plural.into(),
    };
    let objects: kube::Api<DynamicObject> = match watch.namespace.as_str() {
        "" => kube::Api::all_with(api.client.clone(), &resource),
        namespace => kube::Api::namespaced_with(api.client.clone(), namespace, &resource),
    };
    let field_selector = Some(watch.fields.clone()).filter(|f| !f.is_empty());
    let config = watcher::Config {
        field_selector,
        timeout: Some(RENEWAL),
        ..watcher::Config::default()
    };
    let mut events = watcher::watcher(objects, config).boxed();
    let mut listed = Vec::new();
    let mut throttling = Throttling::default();
    loop {
        let event = events.next().await;
        // Listing everything again would add to the API server's load.
        if matches!(&event, Some(Err(error)) if is_throttled(error)) && throttling.wait().await {
            continue;
        }
        let update = match event {
            Some(Ok(Event::Init)) => {
                listed.clear();
                continue;
            }
            Some(Ok(Event::InitApply(object))) => {
                listed.push(Json::from_value(&watch.object(object)));
                continue;
            }
            Some(Ok(Event::InitDone)) => match cluster_uid(api).await {
                Ok(cluster) => Update::Listed {
                    objects: std::mem::take(&mut listed),
                    cluster,
                },
                Err(error) => return error,
            },
            Some(Ok(Event::Apply(object))) => Update::Applied(watch.object(object)),
            Some(Ok(Event::Delete(object))) => Update::Deleted(watch.object(object)),
            // The version has expired, and the watcher lists again.
            Some(Err(watcher::Error::WatchError(status))) if status.code == 410 => continue,
            Some(Err(
                watcher::Error::InitialListFailed(e)
                | watcher::Error::WatchStartFailed(e)
                | watcher::Error::WatchFailed(e),
            )) => {
                return e.into();
            }
            Some(Err(other)) => return ApiError::Unreachable(other.to_string()),
            None => return ApiError::Unreachable("the watch has ended".to_owned()),
        };
        updates.send((watch.collection, update)).await.ok();
    }
}
