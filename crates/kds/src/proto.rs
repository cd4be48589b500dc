//! Messages, generated from `proto/`.

/// Between two Ikadas.
pub mod ikada {
    include!(concat!(env!("OUT_DIR"), "/ikada.sync.v1.rs"));
}

/// With Kuma.
pub mod kuma {
    include!(concat!(env!("OUT_DIR"), "/kuma.kds.rs"));
}
