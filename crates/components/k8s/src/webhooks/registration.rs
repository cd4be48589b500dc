//! Tells the cluster which CA to trust, and the [`InjectionKey`]. In a Pod, the chart has
//! registered the webhooks. On VMs, they are registered here, with the rules of
//! `deploy/helm/ikada/templates/webhooks.yaml`.

use super::{Webhook, injection_key::InjectionKey};
use crate::{
    Api, ApiError, Collection,
    guard::Guard,
    leader::{Leader, retry},
    mirror::{DIGEST, digest},
    runtime::Anchor,
    watch::{self, Update, Watch},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_k8s_annotations::{GATEWAY, INJECTED, INJECTION, MESH, ZONE_PROXY_TYPE};
use ikada_k8s_resources::{Metadata, lenient, metadata::set_annotation};
use ikada_model::Labels;
use k8s_openapi::api::authentication::v1::SelfSubjectReview;
use serde_json::{Value, json};
use std::time::Duration;

pub(super) const MUTATING: Collection = Collection::new(
    "admissionregistration.k8s.io/v1",
    "MutatingWebhookConfiguration",
    "mutatingwebhookconfigurations",
);
const VALIDATING: Collection = Collection::new(
    "admissionregistration.k8s.io/v1",
    "ValidatingWebhookConfiguration",
    "validatingwebhookconfigurations",
);
const SELF_SUBJECT_REVIEWS: Collection = Collection::new(
    "authentication.k8s.io/v1",
    "SelfSubjectReview",
    "selfsubjectreviews",
);
/// Keeps two control planes that claim one configuration from overloading the API server.
const PAUSE: Duration = Duration::from_millis(200);
/// How often the leader compares its CAs with those that it has registered. That makes no call.
const CA_INTERVAL: Duration = Duration::from_secs(2);

/// Kubernetes' namespace controller and garbage collector. The webhooks would reject nothing that
/// they do, and a namespace must be deletable while no node answers.
const COLLECTORS: [&str; 3] = [
    "system:serviceaccount:kube-system:namespace-controller",
    "system:serviceaccount:kube-system:generic-garbage-collector",
    "system:kube-controller-manager",
];

/// The webhooks of a control plane at `url`, whose own writes are not reviewed.
fn webhooks(
    collection: Collection,
    url: &str,
    system: &str,
    user: Option<&str>,
    exceptions: &Labels,
) -> Vec<Value> {
    let label = |key: &str, operator: &str, values: &[&str]| {
        json!({
            "key": key,
            "operator": operator,
            "values": values,
        })
    };
    let exists = |key: &str| json!({"key": key, "operator": "Exists"});
    let in_system = label("kubernetes.io/metadata.name", "In", &[system]);
    let not_system = label(
        "kubernetes.io/metadata.name",
        "NotIn",
        &["kube-system", system],
    );
    let on = label(INJECTION.key, "In", &["enabled", "true"]);
    let off = label(INJECTION.key, "NotIn", &["enabled", "true"]);
    let not_disabled = label(INJECTION.key, "NotIn", &["disabled", "false", "no"]);
    let not_excepted: Vec<Value> = exceptions
        .iter()
        .map(|(key, value)| match value.as_str() {
            "*" => json!({"key": key, "operator": "DoesNotExist"}),
            value => label(key, "NotIn", &[value]),
        })
        .collect();
    let unreviewed: Vec<String> = user
        .iter()
        .chain(&COLLECTORS)
        .map(|name| json!(name).to_string())
        .collect();
    let not_own = format!(
        "!(request.userInfo.username in [{}])",
        unreviewed.join(", ")
    );
    let hook = |name: &str,
                webhook: Webhook,
                operations: &[&str],
                namespaces: &[&Value],
                objects: &[&Value],
                condition: Option<&str>| {
        let (group, version, resource) = match webhook {
            Webhook::Default | Webhook::Validate | Webhook::Pass => ("kuma.io", "v1alpha1", "*"),
            Webhook::Inject | Webhook::ValidatePod => ("", "v1", "pods"),
            Webhook::ValidateSecret => ("", "v1", "secrets"),
            Webhook::ValidateEviction => ("", "v1", "pods/eviction"),
        };
        json!({
            "name": format!("{name}.ikada.io"),
            "clientConfig": {"url": format!("{url}{}", webhook.path())},
            "admissionReviewVersions": ["v1"],
            "sideEffects": "None",
            "failurePolicy": "Fail",
            "rules": [{
                "apiGroups": [group],
                "apiVersions": [version],
                "resources": [resource],
                "operations": operations,
            }],
            "namespaceSelector": {"matchExpressions": namespaces},
            "objectSelector": {"matchExpressions": objects},
            "matchConditions": condition.map(
                |expression| json!([{"name": "applies", "expression": expression}])
            ),
        })
    };
    let create = &["CREATE"];
    let write = &["CREATE", "UPDATE"];
    let all = &["CREATE", "UPDATE", "DELETE"];
    if collection == MUTATING {
        let zone_proxy = [&on, &exists(MESH.key), &exists(ZONE_PROXY_TYPE.key)];
        let by_namespace = Vec::from_iter([&not_disabled].into_iter().chain(&not_excepted));
        let by_pod = Vec::from_iter([&on].into_iter().chain(&not_excepted));
        return vec![
            hook(
                "defaults",
                Webhook::Default,
                write,
                &[],
                &[],
                Some(&not_own),
            ),
            hook(
                "inject-by-namespace",
                Webhook::Inject,
                create,
                &[&on, &not_system],
                &by_namespace,
                None,
            ),
            hook(
                "inject-by-pod",
                Webhook::Inject,
                create,
                &[&exists(INJECTION.key), &off, &not_system],
                &by_pod,
                None,
            ),
            hook(
                "inject-zone-proxy",
                Webhook::Inject,
                create,
                &[&in_system],
                &zone_proxy,
                None,
            ),
        ];
    }
    let new_labels_of_proxy = format!(
        "has(object.metadata.annotations) && ('{INJECTED}' in object.metadata.annotations || \
         '{GATEWAY}' in object.metadata.annotations && object.metadata.annotations['{GATEWAY}'] \
         == 'builtin') && (request.operation == 'CREATE' || has(object.metadata.labels) && \
         (!has(oldObject.metadata.labels) || object.metadata.labels != oldObject.metadata.labels))"
    );
    let of_the_mesh = format!(
        "{not_own} && (request.operation == 'DELETE' ? oldObject : \
         object).type.startsWith('system.kuma.io/')"
    );
    vec![
        hook(
            "resources",
            Webhook::Validate,
            all,
            &[],
            &[],
            Some(&not_own),
        ),
        hook(
            "pods",
            Webhook::ValidatePod,
            write,
            &[&exists(INJECTION.key), &not_system],
            &[],
            Some(&new_labels_of_proxy),
        ),
        hook(
            "secrets",
            Webhook::ValidateSecret,
            all,
            &[&in_system],
            &[],
            Some(&of_the_mesh),
        ),
    ]
}

async fn pem(anchor: &Anchor) -> String {
    loop {
        match anchor() {
            Some(pem) => return pem,
            None => tokio::time::sleep(PAUSE).await,
        }
    }
}

/// Returns the name by which the API server knows this control plane.
async fn own_username(api: &Api) -> Result<Option<String>, ApiError> {
    let request = json!(SelfSubjectReview::default());
    let answer = api.create(SELF_SUBJECT_REVIEWS, "", &request).await?;
    let review: SelfSubjectReview = lenient::read(&answer);
    Ok(review.status.and_then(|status| status.user_info?.username))
}

/// The configuration stays JSON, because it is written back with the fields that others have set.
async fn register(leader: &Leader, collection: Collection) -> Result<(), ApiError> {
    let api = &leader.runtime.api;
    let settings = &leader.runtime.settings;
    let name = &settings.webhook_configuration;
    if settings.admission_url.is_some() {
        // A wrong kubeconfig must not take over the webhooks of another cluster.
        leader.until(Guard::is_open).await;
    }
    let bundle = STANDARD.encode(pem(&leader.runtime.webhook_ca).await);
    let seen = api.get(collection, "", name).await?;
    let mut wanted = seen.clone().unwrap_or_else(|| {
        json!({
            "apiVersion": collection.api_version,
            "kind": collection.kind,
            "metadata": {"name": name},
        })
    });
    let metadata = Metadata::of(&wanted);
    let key = InjectionKey::of(&wanted).unwrap_or_else(InjectionKey::random);
    if let Some(url) = &settings.admission_url {
        let user = own_username(api).await?;
        let webhooks = Value::from(webhooks(
            collection,
            url,
            &settings.system_namespace,
            user.as_deref(),
            leader.runtime.injection.exceptions(),
        ));
        // The API server adds defaults and some clouds add selectors, so the digest tells whether
        // these are the current rules.
        let digest = digest(&webhooks);
        if metadata.annotation(DIGEST) != Some(digest.as_str()) {
            set_annotation(&mut wanted, DIGEST, &digest);
            wanted["webhooks"] = webhooks;
        }
    } else if seen.is_none() {
        tracing::warn!(
            "there is no {} {name}, so its webhooks are not called; on VMs, set \
             runtime.kubernetes.admissionServer.url",
            collection.kind
        );
        return Ok(());
    }
    if let Some(webhooks) = wanted.get_mut("webhooks").and_then(Value::as_array_mut) {
        key.set_twins(webhooks);
    }
    // cert-manager would set its own bundle again.
    if metadata
        .annotation("cert-manager.io/inject-ca-from")
        .is_none()
    {
        for webhook in wanted
            .get_mut("webhooks")
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
        {
            webhook["clientConfig"]["caBundle"] = bundle.as_str().into();
        }
    }
    match seen {
        Some(seen) if seen == wanted => return Ok(()),
        Some(_) => api.replace(collection, "", name, &wanted).await?,
        None => api.create(collection, "", &wanted).await?,
    };
    tracing::info!(
        kind = collection.kind,
        name,
        "registered the webhooks and their CA"
    );
    tokio::time::sleep(PAUSE).await;
    Ok(())
}

/// Registers the webhooks again whenever a rotation changes the CAs of their server.
async fn follow_ca(leader: &Leader) {
    let mut registered = pem(&leader.runtime.webhook_ca).await;
    loop {
        tokio::time::sleep(CA_INTERVAL).await;
        let current = pem(&leader.runtime.webhook_ca).await;
        if current == registered {
            continue;
        }

        for collection in [MUTATING, VALIDATING] {
            retry("register the webhooks", || register(leader, collection)).await;
        }
        registered = current;
    }
}

pub async fn run(leader: &Leader) {
    tokio::select! {
        () = follow_configurations(leader) => {}
        () = follow_ca(leader) => {}
    }
}

async fn follow_configurations(leader: &Leader) {
    let fields = format!(
        "metadata.name={}",
        leader.runtime.settings.webhook_configuration
    );
    let mut updates = watch::start(
        &leader.runtime.api,
        [MUTATING, VALIDATING].map(|c| Watch {
            fields: fields.clone(),
            ..Watch::all(c)
        }),
    );
    let mut logged = String::new();
    while let Some((collection, update)) = updates.recv().await {
        match update {
            Update::Failed(error) if error != logged => {
                tracing::warn!(
                    kind = collection.kind,
                    "cannot watch the webhooks' configuration: {error}"
                );
                logged = error;
            }
            Update::Failed(_) | Update::Missing => {}
            _ => retry("register the webhooks", || register(leader, collection)).await,
        }
    }
}
