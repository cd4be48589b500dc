//! Builds the small parts that the injected containers have in common.

use k8s_openapi::{
    api::core::v1::{EmptyDirVolumeSource, EnvVar, Volume, VolumeMount},
    apimachinery::pkg::api::resource::Quantity,
};

pub const PULL_POLICY: &str = "IfNotPresent";
/// The volume from which a restarted proxy reads its saved configuration.
pub const STATE_VOLUME: &str = "ikada-dp-state";
/// The variable that names the state directory.
pub const STATE_VARIABLE: &str = "IKADA_DATAPLANE_STATE_DIR";
/// It is below [`state_mount`], because only a directory that the proxy creates is private.
pub const STATE_DIRECTORY: &str = "/var/lib/ikada-dp/state";
/// The variable that names where a new CA of the control plane is saved.
pub const CA_VARIABLE: &str = "IKADA_DATAPLANE_CA_DIR";
/// It is below [`tmp_mount`], which is on the node's disk. After a reboot the kubelet starts the
/// same Pod, with the CA of its creation and an empty [`state_volume`].
pub const CA_DIRECTORY: &str = "/tmp/ikada-dp-cas";

pub fn variable(name: &str, value: impl ToString) -> EnvVar {
    EnvVar {
        name: name.to_owned(),
        value: Some(value.to_string()),
        ..Default::default()
    }
}

pub fn tmp_volume(name: &str) -> Volume {
    Volume {
        name: name.to_owned(),
        empty_dir: Some(EmptyDirVolumeSource {
            size_limit: Some(Quantity("10M".to_owned())),
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// The saved configuration has private keys, so it stays in memory. It outlives a container, but
/// not its Pod.
pub fn state_volume() -> Volume {
    Volume {
        name: STATE_VOLUME.to_owned(),
        empty_dir: Some(EmptyDirVolumeSource {
            medium: Some("Memory".to_owned()),
            size_limit: Some(Quantity("128Mi".to_owned())),
        }),
        ..Default::default()
    }
}

pub fn state_mount() -> VolumeMount {
    VolumeMount {
        name: STATE_VOLUME.to_owned(),
        mount_path: "/var/lib/ikada-dp".to_owned(),
        ..Default::default()
    }
}

pub fn tmp_mount(volume: &str) -> VolumeMount {
    VolumeMount {
        name: volume.to_owned(),
        mount_path: "/tmp".to_owned(),
        ..Default::default()
    }
}

pub fn read_only_mount(volume: &str, path: &str) -> VolumeMount {
    VolumeMount {
        name: volume.to_owned(),
        mount_path: path.to_owned(),
        read_only: Some(true),
        ..Default::default()
    }
}
