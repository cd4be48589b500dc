//! ProxyTemplate: keeps the profiles that it imports, adds its raw resources, and applies its
//! modifications as a MeshProxyPatch would.

use super::{
    ChangeError, Names, OF_PATCH, ORIGIN_OF_CLUSTER, PatchError, at, modify, origin::Origins,
};
use crate::{
    context::{GenerateError, Generated, type_urls},
    memo::{ByPtr, Remembered, inputs::Input, weight},
    policies::legacy::Legacy,
    view::ProxyView,
    wire::{lenient, merge, resources::of_bytes},
};
use ikada_model::{
    JsonExt, Kind, Resource,
    kinds::{
        mesh_proxy_patch::Modification,
        proxy_template::{self, Conf, ProxyTemplate, RawResource},
    },
    yaml,
};
use ikada_policy::{budget, legacy::for_proxy};
use std::{collections::BTreeSet, sync::Arc};

pub(in crate::policies) const LEGACY: Legacy = Legacy::of(Kind::ProxyTemplate);

const NAMES: Names = Names {
    list: "conf.modifications",
    origin_of_listener: ORIGIN_OF_CLUSTER,
};
const ORIGIN_OF_RAW: &str = "proxy-template-raw";
const SIDECAR: &str = "default-proxy";
const GATEWAY: &str = "gateway-proxy";

/// The template of one proxy.
pub(super) struct Template<'a> {
    resource: &'a Arc<Resource>,
    conf: &'a Conf,
}

/// The raw resources of a template, encoded.
#[derive(PartialEq, Eq, Hash)]
struct RawKey(ByPtr<Resource>);

impl Remembered for RawKey {
    type Value = Result<Vec<Generated>, PatchError>;
    const NAME: &'static str = "template_resources";
    fn weight(&self, raw: &Self::Value) -> usize {
        weight::of_resources(raw.iter().flatten())
    }
}

impl<'a> Template<'a> {
    pub(super) fn of(proxy: &ProxyView<'a>) -> Option<Template<'a>> {
        let resource = for_proxy(
            proxy.world.list_in(Kind::ProxyTemplate, proxy.mesh_name),
            proxy.dataplane,
        )?;
        Some(Template {
            resource,
            conf: &resource.view::<ProxyTemplate>()?.conf,
        })
    }

    fn imports(&self, profile: &str) -> bool {
        self.conf.imports.iter().any(|import| import == profile)
    }

    /// The targetRef policies are part of both profiles.
    pub(super) fn imports_policies(&self) -> bool {
        self.imports(SIDECAR) || self.imports(GATEWAY)
    }

    /// Whether an imported profile has the resource. Secrets always stay, so that raw listeners can
    /// use the mesh's certificates.
    fn keeps(&self, proxy: &ProxyView<'_>, origin: &str, resource: &Generated) -> bool {
        match origin {
            _ if resource.type_url == type_urls::SECRET => true,
            "inbound" | "outbound" | "direct-access" | "probe" | "ingress" | "egress" => {
                self.imports(SIDECAR)
            }
            "gateway" => self.imports(GATEWAY),
            _ if matches!(resource.type_url, type_urls::CLUSTER | type_urls::LISTENER) => {
                self.imports_policies()
            }
            _ => self.imports(if proxy.dataplane.is_builtin_gateway() {
                GATEWAY
            } else {
                SIDECAR
            }),
        }
    }

    pub(super) fn apply(
        &self,
        proxy: &ProxyView<'_>,
        origins: &Origins,
        generated: Vec<Generated>,
    ) -> Result<Vec<Generated>, GenerateError> {
        let invalid = |error: PatchError| GenerateError::Invalid {
            resource: self.resource.key.to_string(),
            message: error.to_string(),
        };
        let raw = proxy
            .memo
            .intern(RawKey(ByPtr(self.resource.clone())), || {
                encode_all(&self.conf.resources)
            })
            .map_err(invalid)?;
        let replaced: BTreeSet<(&str, &str)> = raw
            .iter()
            .map(|resource| (resource.type_url, &*resource.name))
            .collect();
        let origin = |resource: &Generated| match resource.type_url {
            type_urls::CLUSTER if !origins.knows(resource) => ORIGIN_OF_CLUSTER,
            type_urls::LISTENER if !origins.knows(resource) => OF_PATCH.origin_of_listener,
            _ => origins.get(resource),
        };
        let endpoints_before = generated
            .iter()
            .filter(|r| r.type_url == type_urls::ENDPOINT)
            .count();
        let kept = generated.into_iter().filter(|r| {
            self.keeps(proxy, origin(r), r) && !replaced.contains(&(r.type_url, &*r.name))
        });
        let all = kept
            .map(|r| (origin(&r).to_owned(), r))
            .chain(
                raw.iter()
                    .inspect(|r| crate::budget::keep(r))
                    .map(|r| (ORIGIN_OF_RAW.to_owned(), r.clone())),
            )
            .collect();
        budget::bytes(2 * self.resource.spec.text().len());
        let modifications: Vec<Modification> = self
            .conf
            .modifications
            .iter()
            .map(proxy_template::Modification::successor)
            .collect();
        let mut resources = modify(
            proxy,
            std::slice::from_ref(self.resource),
            NAMES,
            &modifications,
            all,
        )?;

        // The endpoints of a removed cluster go with it.
        let clusters: BTreeSet<Arc<str>> = resources
            .iter()
            .filter(|r| r.type_url == type_urls::CLUSTER)
            .map(|r| r.name.clone())
            .collect();
        resources.retain(|r| {
            r.type_url != type_urls::ENDPOINT
                || clusters.contains(&r.name)
                || replaced.contains(&(r.type_url, &*r.name))
        });
        let has_raw_endpoints = raw.iter().any(|r| r.type_url == type_urls::ENDPOINT);
        if has_raw_endpoints
            || resources
                .iter()
                .filter(|r| r.type_url == type_urls::ENDPOINT)
                .count()
                != endpoints_before
        {
            // Replacing only the endpoints would undo this. A generation that has read a Dataplane
            // itself is always repeated as a whole.
            proxy
                .world
                .note(Input::Resource(proxy.context.dataplane.key.clone()));
        }
        Ok(resources)
    }
}

fn encode_all(all: &[RawResource]) -> Result<Vec<Generated>, PatchError> {
    all.iter()
        .enumerate()
        .map(|(i, raw)| encode(raw).map_err(|why| at("conf.resources", i, why)))
        .collect()
}

fn encode(raw: &RawResource) -> Result<Generated, ChangeError> {
    budget::steps(4 * raw.resource.len());
    let value = yaml::parse_snippet(&raw.resource)?;
    budget::copy(&value);
    let written = value["@type"].text();
    let is_meant = |type_url: &&str| type_url.rsplit('/').next() == written.rsplit('/').next();
    let type_url =
        type_urls::ALL
            .into_iter()
            .find(is_meant)
            .ok_or_else(|| ChangeError::ResourceType {
                type_url: written.to_owned(),
            })?;
    let message = lenient::read(type_url, &value)?;
    // Envoy knows a resource by the name inside it.
    let own_name = ["name", "clusterName", "cluster_name"]
        .into_iter()
        .find_map(|field| value[field].as_str());
    Ok(of_bytes(
        type_url,
        own_name.unwrap_or(raw.name.as_str()),
        merge::encode(message),
    ))
}
