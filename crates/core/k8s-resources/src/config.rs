//! Reads the settings of a zone from the answer to `GET /config`, which may also be Kuma's.

use crate::{SYSTEM_NAMESPACE, Zone, lenient};
use ikada_model::Mode;
use serde::Deserialize;
use serde_json::Value;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Config {
    #[serde(deserialize_with = "lenient::field")]
    mode: String,
    #[serde(deserialize_with = "lenient::field")]
    multizone: Multizone,
    #[serde(deserialize_with = "lenient::field")]
    runtime: Runtime,
    #[serde(deserialize_with = "lenient::field")]
    store: Store,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Multizone {
    #[serde(deserialize_with = "lenient::field")]
    zone: ZoneConfig,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ZoneConfig {
    #[serde(deserialize_with = "lenient::field")]
    name: String,
    #[serde(deserialize_with = "lenient::field")]
    global_address: String,
    #[serde(deserialize_with = "lenient::field")]
    disable_origin_label_validation: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Runtime {
    #[serde(deserialize_with = "lenient::field")]
    kubernetes: KubernetesRuntime,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct KubernetesRuntime {
    #[serde(deserialize_with = "lenient::items")]
    allowed_users: Vec<String>,
    #[serde(deserialize_with = "lenient::field")]
    disallow_multiple_meshes_per_namespace: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Store {
    #[serde(deserialize_with = "lenient::field")]
    unsafe_delete: bool,
    #[serde(deserialize_with = "lenient::field")]
    kubernetes: KubernetesStore,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct KubernetesStore {
    system_namespace: String,
}

fn or_default(given: String, default: &str) -> String {
    if given.is_empty() {
        default.to_owned()
    } else {
        given
    }
}

impl Zone {
    /// Reads a control plane's configuration, as `GET /config` has it.
    pub fn of_config(config: &Value) -> Zone {
        let config: Config = lenient::read(config);
        let zone = config.multizone.zone;
        let mut admission = ikada_admission::Settings {
            mode: Mode::Zone {
                federated: !zone.global_address.is_empty(),
            },
            zone: or_default(zone.name, "default"),
            unsafe_delete: config.store.unsafe_delete,
            disable_origin_validation: zone.disable_origin_label_validation,
            ..ikada_admission::Settings::default()
        };
        if config.mode == Mode::Global.as_str() {
            admission.mode = Mode::Global;
            admission.zone.clear();
        }
        let mut runtime = config.runtime.kubernetes;
        runtime.allowed_users.retain(|user| !user.is_empty());
        Zone {
            admission,
            system_namespace: or_default(
                config.store.kubernetes.system_namespace,
                SYSTEM_NAMESPACE,
            ),
            allowed_users: runtime.allowed_users,
            disallow_multiple_meshes_per_namespace: runtime.disallow_multiple_meshes_per_namespace,
            ..Zone::default()
        }
    }
}
