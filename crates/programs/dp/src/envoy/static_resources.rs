//! Adds this program's own clusters and listeners to a bootstrap configuration.

use anyhow::Context;
use serde_json::{Value, json};
use std::path::Path;

const HTTP_OPTIONS: &str = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions";

/// A cluster that leads to a Unix socket.
pub fn pipe_cluster(name: &str, socket: &Path, is_grpc: bool) -> Value {
    let mut cluster = json!({
        "name": name,
        "type": "STATIC",
        "connectTimeout": "60s",
        "loadAssignment": {
            "clusterName": name,
            "endpoints": [{"lbEndpoints": [{"endpoint": {"address": {"pipe": {"path": socket}}}}]}],
        },
    });
    if is_grpc {
        let options = json!({
            "@type": format!("type.googleapis.com/{HTTP_OPTIONS}"),
            "explicitHttpConfig": {"http2ProtocolOptions": {}},
        });
        cluster["typedExtensionProtocolOptions"] = json!({HTTP_OPTIONS: options});
    }
    cluster
}

/// Switches off the statistics that fit these string matchers.
pub fn hide_statistics(config: &mut Value, hidden: impl IntoIterator<Item = Value>) {
    if let Some(statistics) = config.get_mut("statsConfig").and_then(Value::as_object_mut) {
        let matcher = statistics
            .entry("statsMatcher")
            .or_insert_with(|| json!({"exclusionList": {"patterns": []}}));
        if let Some(patterns) = matcher
            .pointer_mut("/exclusionList/patterns")
            .and_then(Value::as_array_mut)
        {
            patterns.extend(hidden);
        }
    }
}

/// Adds resources of `ikada-dp`'s own, and switches off the statistics with these prefixes.
pub fn add_static(
    config: &mut Value,
    clusters: Vec<Value>,
    listeners: Vec<Value>,
    hidden: impl IntoIterator<Item = String>,
) -> anyhow::Result<()> {
    hide_statistics(
        config,
        hidden.into_iter().map(|prefix| json!({"prefix": prefix})),
    );
    let resources = config
        .get_mut("staticResources")
        .and_then(Value::as_object_mut)
        .context("the bootstrap configuration has no clusters")?;
    for (list, added) in [("clusters", clusters), ("listeners", listeners)] {
        let items = resources
            .entry(list)
            .or_insert_with(|| json!([]))
            .as_array_mut();
        items
            .with_context(|| format!("the {list} of the bootstrap configuration are not a list"))?
            .extend(added);
    }
    Ok(())
}
