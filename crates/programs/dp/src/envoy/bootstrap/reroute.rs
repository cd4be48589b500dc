//! Reads and replaces the way in which Envoy reaches the control plane, for xDS and health reports.

use super::{EnvoyBootstrap, pipe_cluster};
use anyhow::Context;
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_listeners::ROUTES_PREFIX;
use serde_json::{Value, json};
use std::path::Path;

const ADS: &str = "/dynamicResources/adsConfig/grpcServices/0";
const HDS: &str = "/hdsConfig/grpcServices/0";

/// The server that Envoy would have dialled.
pub struct XdsServer {
    pub url: String,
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

fn lacks(what: &str) -> String {
    format!("the bootstrap configuration has no {what}")
}

impl EnvoyBootstrap {
    /// Whether Envoy reads the token from its file for each stream.
    pub fn reads_token_file(&self) -> bool {
        self.json.pointer(ADS).is_some_and(|ads| {
            ads["googleGrpc"]["credentialsFactoryName"]
                == "envoy.grpc_credentials.file_based_metadata"
        })
    }

    /// Removes the headers that Envoy would send to a node.
    pub fn remove_token(&mut self) {
        for path in [ADS, HDS] {
            if let Some(Value::Object(service)) = self.json.pointer_mut(path) {
                service.remove("initialMetadata");
            }
        }
    }

    /// Makes Envoy open its streams on this socket, and without a token.
    pub fn reroute(&mut self, socket: &Path) -> anyhow::Result<XdsServer> {
        let ads = self.json.pointer(ADS).cloned();
        let ads = ads.with_context(|| lacks("xDS server"))?;
        let ca_pem = self.trusted_ca(&ads).with_context(|| lacks("CA"))?;
        let name = ads["envoyGrpc"]["clusterName"]
            .as_str()
            .unwrap_or("ads_cluster");

        let clusters = self.list("staticResources", "clusters")?;
        let direct = clusters
            .iter()
            .find(|cluster| cluster["name"] == name)
            .and_then(address_of);
        let address = ads["googleGrpc"]["targetUri"]
            .as_str()
            .map(str::to_owned)
            .or(direct)
            .with_context(|| lacks("xDS address"))?;
        clusters.retain(|cluster| cluster["name"] != name);
        clusters.push(pipe_cluster(name, socket, true));

        for path in [ADS, HDS] {
            if let Some(service) = self.json.pointer_mut(path) {
                // Envoy's backoff would grow to 30 s, and each attempt moves on by only one node
                // that rejects streams.
                let retry = json!({"retryBackOff": {"baseInterval": "0.5s", "maxInterval": "10s"}});
                *service = json!({
                    "envoyGrpc": {"clusterName": name, "authority": "localhost", "retryPolicy": retry},
                });
            }
        }

        // The routes that this program serves would add a dozen statistics to each listener.
        let kinds = ["rds", "lua", "network_filter"];
        let of_routes = kinds.map(|kind| format!(".{kind}.{ROUTES_PREFIX}"));
        self.hide_statistics(of_routes.map(|part| json!({"contains": part})));

        Ok(XdsServer {
            url: format!("https://{address}"),
            ca_pem,
        })
    }

    fn trusted_ca(&self, ads: &Value) -> Option<String> {
        let of_secret = || {
            let mut secrets = self.json["staticResources"]["secrets"].as_array()?.iter();
            secrets.find_map(|secret| secret.pointer("/validationContext/trustedCa/inlineBytes"))
        };
        let ca = ads
            .pointer("/googleGrpc/channelCredentials/sslCredentials/rootCerts/inlineBytes")
            .or_else(of_secret)?;
        String::from_utf8(STANDARD.decode(ca.as_str()?).ok()?).ok()
    }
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
                "credentialsFactoryName": "envoy.grpc_credentials.file_based_metadata",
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
            let mut bootstrap = EnvoyBootstrap::parse(&config.to_string()).unwrap();
            assert_eq!(
                bootstrap.reads_token_file(),
                service.get("googleGrpc").is_some()
            );

            let mut saved = bootstrap.clone();
            saved.remove_token();
            assert!(!saved.to_string().contains("SECRET"));
            assert!(saved.reroute(Path::new("/s")).is_ok());

            let server = bootstrap.reroute(Path::new("/w/xds.sock")).unwrap();
            assert_eq!(server.url, "https://[fd00::1]:5678");
            assert_eq!(server.ca_pem, "PEM");
            let text = bootstrap.to_string();
            assert!(text.contains("/w/xds.sock"));
            assert!(!text.contains("SECRET") && !text.contains("fd00"));
        }

        let mut without_server = EnvoyBootstrap::parse("node: {}").unwrap();
        assert!(without_server.reroute(Path::new("/s")).is_err());
    }
}
