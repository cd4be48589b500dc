//! Generates a minimal proxy with nothing but one policy, to find out whether that policy alone
//! exceeds the budget.
//!
//! The proxy is transparent, has mTLS, and has one HTTP inbound and one outbound. Real proxies have
//! more, and policies add up, so a policy that passes here may still exceed the budget of a real
//! proxy.

use crate::{
    GenerateError, Memo, ProxyContext, ProxyMetadata, ProxySecrets, Settings, generate::with_view,
    policies::Policy, sidecar,
};
use ikada_model::{Json, Key, Kind, Labels, Timestamp};
use ikada_policy::budget::{self, Limit, Limits};
use ikada_world::{Command, EntryMeta, Op, Put, World};
use serde_json::{Value, json};

/// The name of the mesh, the proxy, its service and the policy.
const NAME: &str = "trial";
/// A smaller policy cannot come near the budget on a minimal proxy, unless it is a patch, which can
/// copy what it has copied before.
const SMALL_BYTES: usize = 4096;

/// Whether a policy with a spec of this many bytes is worth a trial.
pub fn is_needed(kind: Kind, bytes: usize) -> bool {
    Policy::of(kind).is_some() && (bytes > SMALL_BYTES || kind == Kind::MeshProxyPatch)
}

/// Tries a policy with this canonical spec. It may take seconds.
///
/// # Errors
/// The limit of [`Limits::POLICY`] that it exceeds.
pub fn check(kind: Kind, spec: &Value) -> Result<(), Limit> {
    let mesh =
        json!({"mtls": {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]}});
    let proxy = json!({
        "networking": {
            "address": "192.0.2.1",
            "inbound": [{
                "port": 8080,
                "tags": {"kuma.io/service": NAME, "kuma.io/protocol": "http"},
            }],
            "transparentProxying": {
                "redirectPortInbound": 15006,
                "redirectPortOutbound": 15001,
                "ipFamilyMode": "IPv4",
            },
        },
    });
    let vips = json!({format!("0:{NAME}"): {"address": "240.0.0.1"}});
    let put = |kind, name: &str, spec: &Value| {
        Op::Put(Put::new(
            Key::new(kind, NAME, name),
            Labels::new(),
            Json::from_value(spec),
        ))
    };
    let ops = vec![
        put(Kind::Mesh, NAME, &mesh),
        put(Kind::Dataplane, NAME, &proxy),
        put(
            Kind::Config,
            &format!("kuma-{NAME}-dns-vips"),
            &json!({"config": vips.to_string()}),
        ),
        put(kind, NAME, &aimed_at_trial(spec.clone())),
    ];
    let (world, ..) = World::default().apply(
        EntryMeta {
            index: 1,
            time: Timestamp::ZERO,
        },
        &Command { id: [0; 16], ops },
    );
    let Some(dataplane) = world.find(Kind::Dataplane, NAME, NAME) else {
        return Ok(());
    };
    let metadata = ProxyMetadata::default();
    let settings = Settings {
        budget: Limits::POLICY,
        ..Settings::default()
    };
    let context = ProxyContext {
        world: &world,
        dataplane,
        metadata: &metadata,
        settings: &settings,
        secrets: &ProxySecrets::dummy(),
        include_shadow: false,
    };
    // A real proxy would leave the outbound out, and so hide the excess.
    let whole = with_view(&context, &Memo::default(), |proxy| {
        let resources = sidecar::generate(
            proxy,
            sidecar::ServiceChoice::All,
            &mut None,
            &mut None,
            &mut None,
            &mut None,
        )?;
        crate::budget::deliver(&resources);
        Ok(())
    });
    match whole {
        Err(GenerateError::OverBudget { limit, .. }) => Err(limit),
        // Other errors, such as a patch of a field that this proxy lacks, say nothing about real
        // proxies.
        _ => Ok(()),
    }
}

/// Makes a policy select the proxy, and its largest `to` item the outbound.
fn aimed_at_trial(mut spec: Value) -> Value {
    if let Some(fields) = spec.as_object_mut() {
        fields.remove("targetRef");
    }
    let items = spec
        .get_mut("to")
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten();
    if let Some(Value::Object(largest)) = items.max_by_key(|item| budget::weight(item))
        && largest
            .get("targetRef")
            .is_none_or(|target| target["kind"] != "Mesh")
    {
        largest.insert(
            "targetRef".to_owned(),
            json!({"kind": "MeshService", "name": NAME}),
        );
    }
    spec
}
