//! Calls the API server. Objects are JSON, so that fields which this version does not know survive.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use std::{error::Error, fmt::Display, path::Path, time::Duration};

const TIMEOUT: Duration = Duration::from_secs(10);
/// The start of the text of [`ApiError::Unreachable`].
pub(crate) const UNREACHABLE: &str = "cannot reach the Kubernetes API server";
const JSON: &str = "application/json";
const MERGE_PATCH: &str = "application/merge-patch+json";
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.');

/// A kind of object, as the API server serves it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Collection {
    /// `v1`, or `GROUP/VERSION`.
    pub api_version: &'static str,
    /// The kind of its objects.
    pub kind: &'static str,
    /// Its name in paths and roles.
    pub plural: &'static str,
}

pub const CONFIG_MAPS: Collection = Collection::new("v1", "ConfigMap", "configmaps");
pub const ENDPOINT_SLICES: Collection =
    Collection::new("discovery.k8s.io/v1", "EndpointSlice", "endpointslices");
pub const EVENTS: Collection = Collection::new("v1", "Event", "events");
pub const JOBS: Collection = Collection::new("batch/v1", "Job", "jobs");
pub const NAMESPACES: Collection = Collection::new("v1", "Namespace", "namespaces");
pub const NODES: Collection = Collection::new("v1", "Node", "nodes");
pub const PODS: Collection = Collection::new("v1", "Pod", "pods");
pub const REPLICA_SETS: Collection = Collection::new("apps/v1", "ReplicaSet", "replicasets");
pub const SECRETS: Collection = Collection::new("v1", "Secret", "secrets");
pub const SERVICES: Collection = Collection::new("v1", "Service", "services");

impl Collection {
    pub const fn new(api_version: &'static str, kind: &'static str, plural: &'static str) -> Self {
        Collection {
            api_version,
            kind,
            plural,
        }
    }

    fn path(self, namespace: &str) -> String {
        let root = if self.api_version.contains('/') {
            "apis"
        } else {
            "api"
        };
        let scope = if namespace.is_empty() {
            String::new()
        } else {
            format!("/namespaces/{}", escaped(namespace))
        };
        format!("/{root}/{}{scope}/{}", self.api_version, self.plural)
    }

    /// Names come from annotations and requests, so one that would lead to another path is not
    /// found.
    fn object_path(self, namespace: &str, name: &str) -> Result<String, ApiError> {
        if name.is_empty()
            || [namespace, name]
                .iter()
                .any(|part| matches!(*part, "." | "..") || part.contains('/'))
        {
            return Err(ApiError::Status {
                code: 404,
                message: format!("{} {name:?} not found", self.plural),
            });
        }
        Ok(format!("{}/{}", self.path(namespace), escaped(name)))
    }
}

fn escaped(text: &str) -> impl Display {
    utf8_percent_encode(text, ESCAPED)
}

/// Why a call failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApiError {
    /// The API server answered with an error.
    #[error("the Kubernetes API server answered {code}: {message}")]
    Status { code: u16, message: String },
    /// There was no usable answer.
    #[error("{UNREACHABLE}: {0}")]
    Unreachable(String),
}

impl ApiError {
    /// Whether the API server answered with this HTTP status.
    pub fn is(&self, wanted: u16) -> bool {
        matches!(self, ApiError::Status { code, .. } if *code == wanted)
    }

    pub(crate) fn unreachable(error: &(dyn Error + 'static)) -> Self {
        ApiError::Unreachable(innermost_cause(error))
    }
}

/// The outer causes only name layers of the client.
pub(crate) fn innermost_cause(error: &(dyn Error + 'static)) -> String {
    std::iter::successors(Some(error), |&e| e.source())
        .last()
        .map(ToString::to_string)
        .unwrap_or_default()
}

impl From<kube::Error> for ApiError {
    fn from(error: kube::Error) -> Self {
        match error {
            kube::Error::Api(status) => ApiError::Status {
                code: status.code,
                message: status.message,
            },
            other => ApiError::unreachable(&other),
        }
    }
}

/// A client of one API server. An empty namespace means a cluster-scoped object, or all namespaces
/// in a list.
#[derive(Clone)]
pub struct Api {
    pub(crate) client: kube::Client,
}

impl Api {
    /// Reads the kubeconfig, or without one the service account of this Pod. It makes no call.
    pub async fn connect(kubeconfig: Option<&Path>) -> Result<Api, ApiError> {
        Ok(Api {
            client: crate::connection::client(kubeconfig).await?,
        })
    }

    async fn call(
        &self,
        method: &str,
        path: String,
        body: Option<(&str, &Value)>,
    ) -> Result<Value, ApiError> {
        let request = http::Request::builder()
            .method(method)
            .uri(path)
            .header("accept", "application/json, */*")
            .header("user-agent", "ikada-cp");
        let request = match body {
            Some((content_type, body)) => request
                .header("content-type", content_type)
                .body(body.to_string().into_bytes()),
            None => request.body(Vec::new()),
        };
        let answer = Box::pin(
            self.client
                .request_text(request.map_err(|e| ApiError::unreachable(&e))?),
        );
        let text = tokio::time::timeout(TIMEOUT, answer)
            .await
            .map_err(|_| ApiError::Unreachable(format!("no answer within {TIMEOUT:?}")))??;
        serde_json::from_str(&text).map_err(|e| ApiError::unreachable(&e))
    }

    /// Returns `None` if there is no such object.
    pub async fn get(
        &self,
        c: Collection,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Value>, ApiError> {
        let Ok(path) = c.object_path(namespace, name) else {
            return Ok(None);
        };
        match self.call("GET", path, None).await {
            Err(e) if e.is(404) => Ok(None),
            other => other.map(Some),
        }
    }

    /// Reads a document that is not an object, such as the cluster's public keys.
    pub async fn get_path(&self, path: &'static str) -> Result<Value, ApiError> {
        self.call("GET", path.to_owned(), None).await
    }

    pub async fn list(
        &self,
        c: Collection,
        namespace: &str,
        label_selector: &str,
    ) -> Result<Vec<Value>, ApiError> {
        let mut list = self
            .call(
                "GET",
                format!(
                    "{}?labelSelector={}",
                    c.path(namespace),
                    escaped(label_selector)
                ),
                None,
            )
            .await?;
        Ok(list
            .get_mut("items")
            .and_then(Value::as_array_mut)
            .map(std::mem::take)
            .unwrap_or_default())
    }

    pub async fn create(
        &self,
        c: Collection,
        namespace: &str,
        object: &Value,
    ) -> Result<Value, ApiError> {
        self.call("POST", c.path(namespace), Some((JSON, object)))
            .await
    }

    pub async fn replace(
        &self,
        c: Collection,
        namespace: &str,
        name: &str,
        object: &Value,
    ) -> Result<Value, ApiError> {
        self.call("PUT", c.object_path(namespace, name)?, Some((JSON, object)))
            .await
    }

    /// Sends a JSON merge patch.
    pub async fn merge(
        &self,
        c: Collection,
        namespace: &str,
        name: &str,
        patch: &Value,
    ) -> Result<Value, ApiError> {
        self.call(
            "PATCH",
            c.object_path(namespace, name)?,
            Some((MERGE_PATCH, patch)),
        )
        .await
    }

    /// Sends a JSON merge patch to the status subresource.
    pub async fn merge_status(
        &self,
        c: Collection,
        namespace: &str,
        name: &str,
        patch: &Value,
    ) -> Result<Value, ApiError> {
        self.call(
            "PATCH",
            c.object_path(namespace, name)? + "/status",
            Some((MERGE_PATCH, patch)),
        )
        .await
    }

    /// Applies an object on the server, and takes over the fields of other managers.
    pub async fn apply(
        &self,
        c: Collection,
        namespace: &str,
        name: &str,
        object: &Value,
    ) -> Result<Value, ApiError> {
        let path = c.object_path(namespace, name)? + "?fieldManager=ikada&force=true";
        self.call(
            "PATCH",
            path,
            Some(("application/apply-patch+yaml", object)),
        )
        .await
    }

    /// Succeeds also if there is no such object.
    ///
    /// With a `version`, it fails with 409 if the object has changed since. Somebody else may have
    /// created another object of that name.
    pub async fn delete(
        &self,
        c: Collection,
        namespace: &str,
        name: &str,
        version: Option<&str>,
    ) -> Result<(), ApiError> {
        let Ok(path) = c.object_path(namespace, name) else {
            return Ok(());
        };

        let options = json!({
            "apiVersion": "v1",
            "kind": "DeleteOptions",
            "preconditions": {"resourceVersion": version},
        });
        let body = version.map(|_| (JSON, &options));
        match self.call("DELETE", path, body).await {
            Err(e) if !e.is(404) => Err(e),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_leave_its_collection() {
        assert_eq!(
            JOBS.object_path("shop", "a.b?c#d").unwrap(),
            "/apis/batch/v1/namespaces/shop/jobs/a.b%3Fc%23d"
        );
        for (namespace, name) in [
            ("shop", ""),
            ("shop", ".."),
            ("shop", "../secrets/a"),
            ("..", "a"),
            ("a/b", "c"),
        ] {
            assert!(PODS.object_path(namespace, name).unwrap_err().is(404));
        }
    }
}
