//! Messages, generated from `proto/`.

/// Between two Ikadas.
pub mod ikada {
    include!("../../../../proto/generated/ikada.sync.v1.rs");
}

/// With Kuma.
pub mod kuma {
    include!("../../../../proto/generated/kuma.kds.rs");
}
