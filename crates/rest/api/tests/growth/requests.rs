//! The class of each endpoint, by its operation id, and the requests that test it.

use crate::mesh::{CLIENTS, MeshLayout, PORT, SUBJECT, resource, route, to_mesh};
use http::{Method, StatusCode};
use ikada_api::{endpoint::Endpoint, endpoints};
use ikada_api_types::{
    explain::{Preview, Verdict, Why},
    inspection::IneffectivePolicies,
    service_map::ServiceMap,
};
use ikada_model::{Kind, Kri, Resource};
use ikada_world::World;
use serde_json::{Value, json};

/// These answer from resources or from Envoy's pages. They must succeed, and generate nothing.
const READS: &str = "
    get{Kind} list{Kind} listAll{Kind} get{Kind}Overview list{Kind}Overview listAll{Kind}Overview
    getByKri search watch listHistory listEvents getRollout
    listAllDataplanesWithInsights listDataplanesWithInsights getDataplaneWithInsight
    listZonesWithInsights getZoneWithInsight listZoneIngressesWithInsights
    getZoneIngressWithInsight listZoneEgressesWithInsights getZoneEgressWithInsight
    getRules getMatchedPolicies getRulesByTags getProxyPolicies getInboundPolicies
    getOutboundPolicies getOutboundRoutes getRoutePolicies getLayout getGatewayRoutes
    listSelectedDataplanes listServiceDataplanes listPolicyAttachments listGatewayDataplanes
    listHostnames getGlobalInsight getLicense countGlobalResources
    getDataplaneConfigDump getDataplaneStats getDataplaneClusters getLoadedListeners
    get{Kind}ConfigDump get{Kind}Stats get{Kind}Clusters
    getMeshHealth getPolicyHealth getZoneProxyHealth getMeshCa listStorage
    getIndex whoAmI getConfig listKinds listPolicyKinds getOpenApi getSchema getLoginMethods
    getPermissions getAdoption
";

/// These manage logins, keys, the cluster or its link to a global. They must generate nothing. The
/// test has none of those parts, so most of its requests end in an error.
/// `getTrialConfig` is here because it needs the CAs of a node. It grows like `getProxyConfig`.
const ADMINISTRATION: &str = "
    startLogin finishLogin createSession deleteSession deleteSessionsOfUser canI
    createDataplaneToken createZoneToken createUserToken createEnrollment addEnrollmentKey
    deleteOldEnrollmentKeys rotateMeshCa getPropagation getTrialConfig
    getCluster listMembers promoteMember removeMember listJoinTokens createJoinToken
    revokeJoinToken transferLeader getSnapshot tuneCluster untuneCluster adoptClusterCa
    getClusterKeys rotateClusterKeys
    getZoneLink exportZone probeGlobal joinGlobal leaveGlobal confirmSync listSynced restoreGlobal
";

/// How the generation steps of a request may depend on the number of services.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum AllowedGrowth {
    NoSteps,
    /// The answer is about one thing.
    Constant,
    /// It is about the mesh, about every client, or about all outbounds of one proxy.
    Linear,
}

pub struct SampleRequest {
    pub endpoint: &'static Endpoint,
    pub growth: AllowedGrowth,
    pub uri: String,
    pub body: Value,
    /// It is repeated until this accepts the answer, because a time limit would hide growth.
    pub is_complete: fn(&str) -> bool,
    pub is_expected: fn(StatusCode) -> bool,
}

impl SampleRequest {
    fn query(mut self, query: &str) -> Self {
        self.uri += &format!("?{query}");
        self
    }

    fn body(self, body: Value) -> Self {
        SampleRequest { body, ..self }
    }

    fn until(self, is_complete: fn(&str) -> bool) -> Self {
        SampleRequest {
            is_complete,
            ..self
        }
    }

    fn expecting(self, is_expected: fn(StatusCode) -> bool) -> Self {
        SampleRequest {
            is_expected,
            ..self
        }
    }

    /// The request line, and the type of the first resource in a batch.
    pub fn name(&self) -> String {
        let kind = self.body["batch"]["resources"][0]["type"].as_str();
        format!(
            "{} {} {}",
            self.endpoint.method,
            self.uri,
            kind.unwrap_or_default()
        )
    }
}

fn is_complete_preview(text: &str) -> bool {
    let impact = serde_json::from_str::<Preview>(text).unwrap().impact;
    impact.is_complete() && !impact.proxies.is_empty()
}

fn is_allowed_call(text: &str) -> bool {
    serde_json::from_str::<Why>(text).unwrap().calls[0].verdict == Verdict::Allowed
}

fn has_all_effects(text: &str) -> bool {
    let list: IneffectivePolicies = serde_json::from_str(text).unwrap();
    list.unchecked == 0 && list.items.iter().all(|it| it.effect.unexamined.is_none())
}

fn has_all_verdicts(text: &str) -> bool {
    let edges = serde_json::from_str::<ServiceMap>(text).unwrap().edges;
    !edges.is_empty() && edges.iter().all(|edge| edge.verdict.is_some())
}

/// Makes the requests for one mesh.
pub struct RequestPlan<'a> {
    pub world: &'a World,
    pub layout: MeshLayout,
}

impl RequestPlan<'_> {
    /// Caches are shared, so answers about one thing come before those that would fill them.
    pub fn all(&self) -> Vec<SampleRequest> {
        let mut all = self.listed(READS);
        all.extend(self.about_one_thing());
        all.extend(self.writes_of_one_thing());
        all.extend(self.about_the_mesh());

        // A hidden endpoint only gives an error.
        let hidden = endpoints::all().filter(|endpoint| endpoint.id.is_empty());
        let others = hidden.flat_map(|endpoint| self.for_each_kind(endpoint));
        let others = others.chain(self.listed(ADMINISTRATION));
        all.extend(others.map(|request| request.expecting(|_| true)));
        all
    }

    fn about_one_thing(&self) -> Vec<SampleRequest> {
        let ask = |id| self.request(id, Kind::MeshTrafficPermission, AllowedGrowth::Constant);
        let call = format!("client=service-1&service={SUBJECT}");
        let batch = json!({"resources": [self.layout.permission(0, CLIENTS - 1)]});
        let outbound = format!("port={}", self.layout.cluster(1));
        let workload = json!({
            "dataplanes": [self.subject(Kind::Dataplane).unwrap().name()],
            "clusters": [self.layout.cluster(1)],
        });
        vec![
            ask("getEffect"),
            ask("explainCall").query(&call).until(is_allowed_call),
            // The call is predicted, and then there is no sidecar to send it.
            ask("sendCall")
                .body(json!({"client": "service-1", "service": SUBJECT}))
                .expecting(|status| status == StatusCode::BAD_GATEWAY),
            ask("proposeCallPermission").query(&format!("client=service-9&service={SUBJECT}")),
            ask("proposeAdoptionStep").query(&format!("step=start&service={SUBJECT}")),
            ask("proposeReachableServices").body(json!({"workloads": [workload]})),
            ask("getTop").query(&call),
            ask("getProxyPorts").query("direction=inbound"),
            ask("getProxyPorts").query("direction=outbound&size=10"),
            ask("getEffectiveConfig"),
            ask("getEffectiveConfig").query(&outbound),
            ask("previewChange")
                .body(json!({"batch": batch}))
                .until(is_complete_preview),
            ask("previewChange").body(json!({"batch": batch, "drainsOnly": true})),
        ]
    }

    fn writes_of_one_thing(&self) -> Vec<SampleRequest> {
        let ask = |id| self.request(id, Kind::MeshTrafficPermission, AllowedGrowth::Constant);
        let batch = |clients| json!({"resources": [self.layout.permission(0, clients)]});
        let id = json!({"type": "MeshTrafficPermission", "mesh": "default", "name": SUBJECT});
        let mut all = vec![
            ask("put{Kind}").body(self.layout.permission(0, CLIENTS + 1)),
            ask("applyBatch").body(batch(CLIENTS + 2)),
            ask("rollBack").body(json!({"resource": id})),
            ask("applyWatchedBatch").body(json!({"batch": batch(CLIENTS), "seconds": 1})),
            ask("delete{Kind}"),
            ask("importResources").body(batch(CLIENTS)),
        ];

        if !self.layout.has_global() {
            let mut instance = self.layout.instance(0);
            instance["labels"]["version"] = "v2".into();
            let put = self.request("put{Kind}", Kind::Dataplane, AllowedGrowth::Constant);
            all.push(put.body(instance));
        }
        all
    }

    fn about_the_mesh(&self) -> Vec<SampleRequest> {
        let ask = |id| self.request(id, Kind::Dataplane, AllowedGrowth::Linear);
        let preview = |policy: Value| {
            let body = json!({"batch": {"resources": [policy]}});
            ask("previewChange").body(body).until(is_complete_preview)
        };
        let timeout = json!({"to": to_mesh(json!({"connectionTimeout": "3s"}))});
        let mut dump = ask("getProxyConfig");
        if self.layout.has_global() {
            dump = dump.expecting(|status| status == StatusCode::METHOD_NOT_ALLOWED);
        }

        vec![
            // A route changes every client, and each team's clients in another way.
            preview(route(1)),
            preview(resource(Kind::MeshTimeout, "all", timeout)),
            dump,
            ask("getProxyPorts"),
            ask("getCheck"),
            ask("listIneffectivePolicies").until(has_all_effects),
            ask("proposePermissions").query("timeLimit=600"),
            ask("getServiceMap").until(has_all_verdicts),
        ]
    }

    /// The kind matters only if the path has `{kind}`.
    fn request(&self, id: &str, kind: Kind, growth: AllowedGrowth) -> SampleRequest {
        let serves =
            |row: &Endpoint| !row.path.contains("{kind}") || row.served_kinds().contains(&kind);
        let endpoint = endpoints::all().find(|row| row.id == id && serves(row));
        let endpoint = endpoint.unwrap_or_else(|| panic!("there is no endpoint {id}"));
        SampleRequest {
            growth,
            ..self.plain_request(endpoint, kind)
        }
    }

    fn listed(&self, ids: &str) -> Vec<SampleRequest> {
        let mut all = Vec::new();
        for id in ids.split_whitespace() {
            let before = all.len();
            for endpoint in endpoints::all().filter(|row| row.id == id) {
                all.extend(self.for_each_kind(endpoint));
            }
            assert!(
                all.len() > before,
                "there is no endpoint {id}, or no resource for it"
            );
        }
        all
    }

    /// A request for each kind of which the mesh has a resource, or that is counted.
    fn for_each_kind(&self, endpoint: &'static Endpoint) -> Vec<SampleRequest> {
        let mut kinds = endpoint.served_kinds();
        kinds.retain(|kind| match kind {
            Kind::MeshInsight => true,
            Kind::ServiceInsight => !endpoint.path.contains("{name}"),
            _ => self.subject(*kind).is_some(),
        });
        if !endpoint.path.contains("{kind}") {
            kinds.push(Kind::Dataplane);
        }

        let required = endpoint.params.iter().filter(|param| param.is_required);
        let query = Vec::from_iter(required.map(|param| format!("{}=1", param.name))).join("&");
        kinds
            .into_iter()
            .map(|kind| self.plain_request(endpoint, kind).query(&query))
            .collect()
    }

    fn plain_request(&self, endpoint: &'static Endpoint, kind: Kind) -> SampleRequest {
        let has_body = [Method::POST, Method::PUT].contains(&endpoint.method);
        SampleRequest {
            endpoint,
            growth: AllowedGrowth::NoSteps,
            uri: self.path(endpoint.path, kind),
            body: if has_body { json!({}) } else { Value::Null },
            is_complete: |_| true,
            is_expected: |status| status.is_success(),
        }
    }

    /// The resource of a kind that requests are about.
    fn subject(&self, kind: Kind) -> Option<&Resource> {
        let all = self.world.list(kind);
        all.min_by_key(|it| it.display_name() != SUBJECT)
            .map(|it| &**it)
    }

    fn path(&self, pattern: &str, mut kind: Kind) -> String {
        let kri = |kind| Kri::of(self.subject(kind).unwrap());
        let port = PORT.to_string();

        let mut segments = Vec::new();
        for segment in pattern.split('/') {
            // The old paths of overviews have other endings.
            let plural = segment.replace("+insights", "").replace("overviews", "es");
            if !plural.is_empty() && plural != "meshes" {
                kind = Kind::all()
                    .find(|it| it.descriptor().path == plural)
                    .unwrap_or(kind);
            }

            segments.push(match segment {
                "{mesh}" => "default".to_owned(),
                "{kind}" => kind.descriptor().path.to_owned(),
                "{name}" => self
                    .subject(kind)
                    .map_or("default", Resource::name)
                    .to_owned(),
                "{kri}" | "{route}" => kri(Kind::MeshHTTPRoute).to_string(),
                "{inbound}" => kri(Kind::Dataplane).with_section(&port).to_string(),
                "{outbound}" => kri(Kind::MeshService).with_section(&port).to_string(),
                _ => segment.replace(['{', '}'], ""),
            });
        }
        segments.join("/")
    }
}
