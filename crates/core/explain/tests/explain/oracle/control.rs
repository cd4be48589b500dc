//! The control plane's part, in this process: admission, the controllers, certificates and
//! generation.

use super::meshes::{EGRESS, TRUST_DOMAIN};
use ikada_admission::{Context, Origin, WriteRequest, admit};
use ikada_api_types::{batch::BatchRequest, explain::Impact};
use ikada_controllers::{ServiceOptions, settle};
use ikada_convert::Plan;
use ikada_envoy::{
    EGRESS_SERVICE, GenerateError, Generated, Memo, ProxyContext, ProxyMetadata, ProxySecrets,
    Settings,
    catalogue::{self, Edition},
    generate_shared,
};
use ikada_explain::{Explainer, Scope};
use ikada_first_use::catalogue::Page;
use ikada_model::{
    Dataplane, Json, Key, Kind, Labels, Mesh, Resource, Timestamp, decode,
    mesh::{builtin_ca_cert_secret, builtin_ca_key_secret},
    rest,
};
use ikada_pki::{Ca, DEFAULT_CA_EXPIRY, DEFAULT_WORKLOAD_EXPIRY};
use ikada_policy::identity::{Selected, selected_identity};
use ikada_world::{Command, EntryMeta, Expect, Op, Put, World, secrets};
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    pin::pin,
    sync::Arc,
    task::{self, Poll, Waker},
    time::SystemTime,
};
use tokio::runtime::{Builder, Runtime};

const ALL_PROXIES: Scope<'static> = Scope {
    includes: &|_| true,
    shows_content: &|_| true,
};

/// The configuration of each proxy of a run. That of a proxy which the mesh lacks is empty.
pub type Configurations = Vec<Vec<Generated>>;

/// What a node sends to one proxy.
#[derive(Clone, Default)]
pub struct ProxyDelivery {
    pub resources: Vec<Generated>,
    /// The pages of the catalogue. They are sent only if the resources have a manifest.
    pub pages: Vec<Arc<Page>>,
}

impl From<Vec<Generated>> for ProxyDelivery {
    fn from(resources: Vec<Generated>) -> Self {
        ProxyDelivery {
            resources,
            pages: Vec::new(),
        }
    }
}

impl PartialEq for ProxyDelivery {
    fn eq(&self, other: &Self) -> bool {
        let id = |page: &Arc<Page>| (page.name().clone(), page.version());
        self.resources == other.resources
            && self.pages.iter().map(id).eq(other.pages.iter().map(id))
    }
}

pub struct Control {
    runtime: Runtime,
    pub explainer: Explainer,
    /// An empty mesh with the keys that all cases use.
    pub empty: World,
    mesh_ca: (Ca, String),
    identity_ca: Ca,
    /// The certificates and keys that were issued, by their names.
    issued: HashMap<String, (String, String)>,
    cases: u32,
    /// The first byte of all virtual IPs.
    virtual_network: u8,
    /// They follow a case from one state to the next, as those of a node do.
    catalogues: BTreeMap<Edition, catalogue::Builder>,
}

/// What `convert` says, and the mesh after it.
pub struct Conversion {
    pub plan: Plan,
    pub impact: Impact,
    pub world: World,
}

fn apply(world: &World, ops: Vec<Op>) -> World {
    // Each write is later than the one before, because the age of legacy policies decides between
    // them.
    let index = world.index() + 1;
    let entry = EntryMeta {
        index,
        time: Timestamp::from_millis(1000 * index),
    };
    let (next, _, outcome) = world.apply(
        entry,
        &Command {
            id: u128::from(index).to_be_bytes(),
            ops,
        },
    );
    outcome.unwrap();
    next
}

pub fn key_of(body: &Value) -> Key {
    let kind = Kind::by_name(body["type"].as_str().unwrap()).unwrap();
    Key::new(
        kind,
        if kind.is_mesh_scoped() { "default" } else { "" },
        body["name"].as_str().unwrap(),
    )
}

impl Control {
    /// Its virtual IPs are loopback addresses, so that no request can leave this machine.
    pub fn new() -> Control {
        Control::with_virtual_network(127)
    }

    pub fn with_virtual_network(virtual_network: u8) -> Control {
        let now = SystemTime::now();
        let mesh = ikada_pki::builtin_ca("default", 0, DEFAULT_CA_EXPIRY, now).unwrap();
        let identity = ikada_pki::identity_ca(TRUST_DOMAIN, now).unwrap();
        let gateway = ikada_pki::self_signed_server(&["*.shop.test".to_owned()], &[], now)
            .unwrap()
            .bundle();
        let secrets = [
            (builtin_ca_cert_secret("default", "ca"), &mesh.cert_pem),
            (builtin_ca_key_secret("default", "ca"), &mesh.key_pem),
            ("identity-cert".to_owned(), &identity.cert_pem),
            ("identity-key".to_owned(), &identity.key_pem),
            ("gateway".to_owned(), &gateway),
        ];
        let secrets = secrets.map(|(name, pem)| {
            (
                Key::new(Kind::Secret, "default", &name),
                secrets::spec(pem.as_bytes()),
            )
        });
        let all =
            std::iter::once((Key::new(Kind::Mesh, "", "default"), Json::default())).chain(secrets);
        let empty = apply(
            &World::empty(),
            all.map(|(key, spec)| Op::Put(Put::new(key, Labels::new(), spec)))
                .collect(),
        );
        // Envoy passes the header with the client's timeout on only for requests from internal
        // addresses.
        let settings = Settings {
            known_internal_cidrs: vec!["0.0.0.0/1".into(), "128.0.0.0/1".into()],
            virtual_ip_pools: vec![format!("{virtual_network}.64.0.0/10")],
            ..Settings::default()
        };
        Control {
            runtime: Builder::new_current_thread().enable_all().build().unwrap(),
            explainer: Explainer {
                settings: Arc::new(settings),
                time_limit: std::time::Duration::from_secs(600),
                ..Explainer::default()
            },
            empty,
            mesh_ca: (Ca::from_pair(&mesh).unwrap(), mesh.cert_pem),
            identity_ca: Ca::from_pair(&identity).unwrap(),
            issued: HashMap::new(),
            cases: 0,
            virtual_network,
            catalogues: BTreeMap::new(),
        }
    }

    /// Gives the next case virtual IPs of its own, so that none of its services is in use yet.
    pub fn begin(&mut self) {
        self.catalogues.clear();
        self.cases = (self.cases + 1) % 4096;
        let [legacy, cidr, external_cidr] = [64, 80, 96].map(|first| {
            format!(
                "{}.{}.{}.0/24",
                self.virtual_network,
                first + self.cases / 256,
                self.cases % 256
            )
        });
        let options = ServiceOptions {
            legacy_cidr: Some(legacy),
            cidr,
            external_cidr,
            ..ServiceOptions::default()
        };
        self.explainer.settle = Arc::new(move |world: World, _: &str| settle(world, &options));
    }

    pub fn settled(&self, world: World) -> World {
        (self.explainer.settle)(world, "default")
    }

    /// Writes a resource as a user would, or an insight as a node would.
    pub(crate) fn write(&self, world: &World, body: &Value) -> Result<World, String> {
        let key = key_of(body);
        if key.kind.descriptor().insight {
            return Ok(apply(
                world,
                vec![Op::Put(Put::new(
                    key,
                    Labels::new(),
                    Json::from_value(&body["spec"]),
                ))],
            ));
        }
        let decoded = decode::decode(key.kind, body).map_err(|error| format!("{error:?}"))?;
        let mut settings = Context::offline().settings.clone();
        if self.explainer.is_global {
            settings.mode = ikada_model::Mode::Global;
        }
        let context = Context {
            settings: &settings,
            world,
            now: ikada_model::now(),
            ..Context::offline()
        };
        let admitted = self.runtime.block_on(admit(
            context,
            WriteRequest::decoded(Origin::Batch, &key, &decoded),
        ));
        Ok(apply(
            world,
            admitted.map_err(|error| error.to_string())?.into_ops(),
        ))
    }

    pub fn delete(&self, world: &World, body: &Value) -> World {
        let key = key_of(body);
        if world.get(&key).is_none() {
            world.clone()
        } else {
            apply(
                world,
                vec![Op::Delete {
                    key,
                    expect: Expect::Any,
                }],
            )
        }
    }

    fn certificate(&mut self, world: &World, mesh: &Mesh, proxy: &Resource) -> (String, String) {
        let now = SystemTime::now();
        let egress = BTreeSet::from([EGRESS_SERVICE.to_owned()]);
        let (services, tags) = match proxy
            .view::<Dataplane>()
            .filter(|_| proxy.kind() == Kind::Dataplane)
        {
            Some(dataplane) => (dataplane.identities(&proxy.labels), dataplane.tag_set()),
            None => (
                egress.clone(),
                BTreeMap::from([("kuma.io/service".to_owned(), egress)]),
            ),
        };
        let id = match selected_identity(world, mesh, proxy, "default", true) {
            Selected::Identity(identity, terms) => {
                terms.spec.spiffe_id(identity, proxy, "default").ok()
            }
            _ => None,
        };
        let issue = || {
            let issued = match &id {
                Some(id) => self
                    .identity_ca
                    .identity_certificate(id, DEFAULT_WORKLOAD_EXPIRY, now),
                None => self.mesh_ca.0.workload_certificate(
                    "default",
                    &services,
                    &tags,
                    DEFAULT_WORKLOAD_EXPIRY,
                    now,
                ),
            };
            issued
                .map(|issued| (issued.chain_pem, issued.key_pem))
                .unwrap()
        };
        self.issued
            .entry(format!("{id:?} {services:?} {tags:?}"))
            .or_insert_with(issue)
            .clone()
    }

    pub(crate) fn configurations(
        &mut self,
        names: &[&str],
        world: &World,
        memo: &Memo,
    ) -> Result<Configurations, String> {
        self.generate_each(names, world, |context| generate_shared(context, memo))
    }

    /// What a node sends to these proxies if each one that can use the catalogue asks for it.
    pub(crate) fn deliveries(
        &mut self,
        names: &[&str],
        world: &World,
        memo: &Memo,
    ) -> Result<Vec<ProxyDelivery>, String> {
        let mut builders = std::mem::take(&mut self.catalogues);
        let all = self.generate_each(names, world, |context| {
            let Ok(edition) = Edition::for_proxy(context) else {
                return generate_shared(context, memo).map(ProxyDelivery::from);
            };
            let builder = builders
                .entry(edition.clone())
                .or_insert_with(|| catalogue::Builder::new(edition));
            builder.follow(world, context.settings);

            let current = builder.catalogue();
            let (generation, _) = catalogue::generate(context, memo, &current, &BTreeSet::new());
            let policies = current.policy_pages(world, context.dataplane);
            Ok(ProxyDelivery {
                resources: generation.resources?,
                pages: [current.pages(), &policies[..]].concat(),
            })
        });
        self.catalogues = builders;
        all
    }

    /// A proxy that the mesh lacks gets the default value.
    fn generate_each<T: Default>(
        &mut self,
        names: &[&str],
        world: &World,
        mut generate: impl FnMut(&ProxyContext<'_>) -> Result<T, GenerateError>,
    ) -> Result<Vec<T>, String> {
        let mesh = world
            .mesh("default")
            .and_then(|mesh| mesh.view::<Mesh>())
            .unwrap();
        let of_proxy = |name: &&str| {
            let found = if *name == EGRESS {
                world.find(Kind::ZoneEgress, "", name)
            } else {
                world.find(Kind::Dataplane, "default", name)
            };
            let Some(dataplane) = found else {
                return Ok(T::default());
            };
            let insight = world.find(Kind::DataplaneInsight, "default", name);
            let metadata = ProxyMetadata::from_json(
                insight.map_or(&Value::Null, |insight| &insight.spec.value()["metadata"]),
            );
            let identity = Some(self.certificate(world, mesh, dataplane));
            let mut secrets = ProxySecrets {
                identity,
                mesh_ca: mesh.mtls_enabled().then(|| self.mesh_ca.1.clone()),
                ..ProxySecrets::default()
            };
            if *name == EGRESS && mesh.mtls_enabled() {
                secrets.meshes = [("default".to_owned(), secrets.clone())].into();
            }
            let settings = &self.explainer.settings;
            let context = ProxyContext {
                world,
                dataplane,
                metadata: &metadata,
                settings,
                secrets: &secrets,
                include_shadow: false,
            };
            generate(&context).map_err(|error| format!("{name} cannot be configured: {error}"))
        };
        names.iter().map(of_proxy).collect()
    }

    pub fn impact(&self, before: &World, after: &World) -> Impact {
        self.explainer.impact(before, after, &ALL_PROXIES)
    }

    /// The impact as a large mesh gets it, where one proxy or service stands for its class.
    pub fn impact_by_classes(&self, before: &World, after: &World) -> Impact {
        let explainer = Explainer {
            max_listed_pairs: 0,
            ..self.explainer.clone()
        };
        explainer.impact(before, after, &ALL_PROXIES)
    }

    /// Converts the legacy policies as `ikadactl convert --apply` does. The error says why a new
    /// policy is rejected.
    pub(crate) fn convert(
        &self,
        world: &World,
        accepts_changes: bool,
    ) -> Result<Conversion, String> {
        let stored = ikada_convert::kinds().flat_map(|kind| world.list(kind));
        let all: Vec<Resource> = stored
            .map(|resource| {
                rest::from_value_verbatim(&rest::to_value(resource, &Value::Null)).unwrap()
            })
            .collect();
        self.convert_these(world, &all, accepts_changes)
    }

    /// The same for some of the world's resources.
    pub(crate) fn convert_these(
        &self,
        world: &World,
        all: &[Resource],
        accepts_changes: bool,
    ) -> Result<Conversion, String> {
        let written = |batch: &BatchRequest| {
            let kept = batch
                .delete
                .iter()
                .fold(world.clone(), |world, id| self.delete(&world, &json!(id)));
            batch.resources.iter().try_fold(kept, |world, body| {
                self.write(&world, body)
                    .map_err(|reason| format!("{reason}: {body}"))
            })
        };
        let preview =
            async |batch: BatchRequest| written(&batch).map(|after| self.impact(world, &after));
        let mesh = world
            .mesh("default")
            .and_then(|mesh| mesh.view::<Mesh>())
            .unwrap();
        // The previews block on the runtime, so the conversion is polled outside of it.
        let polled = pin!(ikada_convert::verified(mesh, all, accepts_changes, preview))
            .poll(&mut task::Context::from_waker(Waker::noop()));
        let Poll::Ready(result) = polled else {
            panic!("a conversion waits for nothing but its previews")
        };
        let (plan, impact) = result?;
        Ok(Conversion {
            world: self.settled(written(&plan.batch())?),
            plan,
            impact,
        })
    }
}
