//! Rewrites a bootstrap configuration so that Envoy sends xDS and health reports to the relay's
//! socket.

use crate::envoy::static_resources::{hide_statistics, pipe_cluster};
use anyhow::{Context, anyhow};
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_listeners::ROUTES_PREFIX;
use serde_json::{Value, json};
use std::path::Path;

const ADS: &str = "/dynamicResources/adsConfig/grpcServices/0";
const HDS: &str = "/hdsConfig/grpcServices/0";

pub struct Rerouted {
    /// The new configuration, as JSON.
    pub config: String,
    /// The URL that Envoy would have dialled.
    pub server: String,
    /// The CA that Envoy would have trusted.
    pub ca_pem: String,
}

fn address_of(cluster: &Value) -> Option<String> {
    let address = cluster
        .pointer("/loadAssignment/endpoints/0/lbEndpoints/0/endpoint/address/socketAddress")?;
    let host = address["address"].as_str()?;
    let port = address["portValue"].as_u64()?;
    Some(ikada_model::url::join_host_port(host, port))
}

/// Returns the configuration as JSON, without the headers that Envoy would send to a node.
pub fn without_token(yaml: &str) -> anyhow::Result<String> {
    let mut config = ikada_cli::parse_yaml(yaml)
        .map_err(|e| anyhow!("the bootstrap configuration is not YAML: {e}"))?;
    for path in [ADS, HDS] {
        if let Some(service) = config.pointer_mut(path).and_then(Value::as_object_mut) {
            service.remove("initialMetadata");
        }
    }
    Ok(config.to_string())
}

pub fn reroute(yaml: &str, socket: &Path) -> anyhow::Result<Rerouted> {
    let mut config = ikada_cli::parse_yaml(yaml)
        .map_err(|e| anyhow!("the bootstrap configuration is not YAML: {e}"))?;
    let unexpected = |what: &str| format!("the bootstrap configuration has no {what}");
    let ads = config
        .pointer(ADS)
        .with_context(|| unexpected("xDS server"))?
        .clone();
    let name = ads["envoyGrpc"]["clusterName"]
        .as_str()
        .unwrap_or("ads_cluster");
    let secrets = config["staticResources"]["secrets"]
        .as_array()
        .into_iter()
        .flatten();
    let ca = ads.pointer("/googleGrpc/channelCredentials/sslCredentials/rootCerts/inlineBytes");
    let ca = ca
        .into_iter()
        .chain(
            secrets.filter_map(|secret| secret.pointer("/validationContext/trustedCa/inlineBytes")),
        )
        .next();
    let ca_pem = ca
        .and_then(|ca| String::from_utf8(STANDARD.decode(ca.as_str()?).ok()?).ok())
        .with_context(|| unexpected("CA"))?;

    let clusters = config
        .pointer_mut("/staticResources/clusters")
        .and_then(Value::as_array_mut)
        .with_context(|| unexpected("clusters"))?;
    let direct = clusters
        .iter()
        .find(|cluster| cluster["name"] == name)
        .and_then(address_of);
    let server = ads["googleGrpc"]["targetUri"]
        .as_str()
        .map(str::to_owned)
        .or(direct)
        .with_context(|| unexpected("xDS address"))?;
    clusters.retain(|cluster| cluster["name"] != name);
    clusters.push(pipe_cluster(name, socket, true));
    for path in [ADS, HDS] {
        if let Some(service) = config.pointer_mut(path) {
            // Envoy's backoff would grow to 30 s, and each attempt moves on by only one node that
            // rejects streams.
            let retry = json!({"retryBackOff": {"baseInterval": "0.5s", "maxInterval": "10s"}});
            *service = json!({
                "envoyGrpc": {"clusterName": name, "authority": "localhost", "retryPolicy": retry},
            });
        }
    }
    // The routes that this program serves would add a dozen statistics to each listener.
    let kinds = ["rds", "lua", "network_filter"];
    let of_routes = kinds.map(|kind| format!(".{kind}.{ROUTES_PREFIX}"));
    hide_statistics(&mut config, of_routes.map(|part| json!({"contains": part})));
    Ok(Rerouted {
        config: config.to_string(),
        server: format!("https://{server}"),
        ca_pem,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_kinds_of_grpc_client_are_rerouted_and_lose_their_token() {
        let ca = json!({"inlineBytes": STANDARD.encode("PEM")});
        let address = json!({"socketAddress": {"address": "fd00::1", "portValue": 5678}});
        let cluster = json!({
            "name": "system_ads",
            "loadAssignment": {
                "endpoints": [{"lbEndpoints": [{"endpoint": {"address": address}}]}],
            },
        });
        let own = json!({
            "envoyGrpc": {"clusterName": "system_ads"},
            "initialMetadata": [{"key": "authorization", "value": "SECRET"}],
        });
        let google = json!({
            "googleGrpc": {
                "targetUri": "[fd00::1]:5678",
                "channelCredentials": {"sslCredentials": {"rootCerts": ca}},
            },
        });
        for (service, clusters) in [(own, json!([cluster])), (google, json!([]))] {
            let api = json!({"grpcServices": [service]});
            let secrets = json!([{"validationContext": {"trustedCa": ca}}]);
            let config = json!({
                "dynamicResources": {"adsConfig": api},
                "hdsConfig": api,
                "staticResources": {"clusters": clusters, "secrets": secrets},
            });
            let saved = without_token(&config.to_string()).unwrap();
            assert!(!saved.contains("SECRET") && reroute(&saved, Path::new("/s")).is_ok());
            let rerouted = reroute(&config.to_string(), Path::new("/w/xds.sock")).unwrap();
            assert_eq!(
                (rerouted.server.as_str(), rerouted.ca_pem.as_str()),
                ("https://[fd00::1]:5678", "PEM")
            );
            assert!(
                rerouted.config.contains("/w/xds.sock")
                    && !["SECRET", "fd00"]
                        .iter()
                        .any(|gone| rerouted.config.contains(gone))
            );
        }
        assert!(
            reroute("node: {}", Path::new("/s")).is_err()
                && reroute("- 1", Path::new("/s")).is_err()
        );
    }
}
