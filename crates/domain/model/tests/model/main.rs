//! Tests of decoding and validation through the public interface.

mod conformance;
mod decode_properties;
mod interpreted_labels;
mod policies;
mod reach;
mod validation_policies;
mod wire;
