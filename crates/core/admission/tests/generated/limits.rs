//! Whatever a client may write fits through KDS.

use crate::mesh::{self, body, write};
use ikada_admission::limits;
use ikada_model::{Key, ident, labels};
use serde_json::{Map, Value, json};

/// The greatest size at which a resource is still accepted, to within `step`, must be accepted by
/// sync with all that sync adds.
fn largest_is_synced(step: usize, mut too_large: usize, resource: impl Fn(usize) -> Value) {
    let world = mesh::mesh(1);
    let mut fits = 1;
    assert!(write(&world, &resource(too_large)).is_err());
    while too_large - fits > step {
        let middle = fits.midpoint(too_large);
        *(if write(&world, &resource(middle)).is_ok() {
            &mut fits
        } else {
            &mut too_large
        }) = middle;
    }
    let mut put = write(&world, &resource(fits)).unwrap();
    let long = "a".repeat(ident::MAX_LEN);
    put.labels
        .extend([labels::DISPLAY_NAME, labels::ZONE].map(|name| (name.to_owned(), long.clone())));
    put.labels
        .insert(labels::ORIGIN.to_owned(), "global".to_owned());
    let key = Key::new(put.key.kind, "default", &long);
    mesh::sync(&key, &put.labels, put.spec.value()).unwrap();
    assert!(limits::size(&key, &put.labels, &put.spec, None) <= limits::MAX_SYNCED_BYTES);
}

fn secret(bytes: usize, labels: usize) -> Value {
    let labels: Map<String, Value> = (0..labels)
        .map(|i| (format!("k{i}"), "v".repeat(60).into()))
        .collect();
    body(json!({"type": "Secret", "labels": labels, "data": "AAAA".repeat(bytes / 4 + 1)}))
}

#[test]
fn the_largest_spec_that_is_written_is_synced() {
    largest_is_synced(4096, 1950 << 10, |bytes| secret(bytes, 0));
}

#[test]
fn the_most_labels_that_are_written_are_synced() {
    largest_is_synced(1, 1100, |labels| secret(4, labels));
}
