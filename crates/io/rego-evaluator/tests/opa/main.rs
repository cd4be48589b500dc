//! Compares Ikada's Rego with the real OPA: `make test-system SUITES=rego`.

#![cfg(unix)]

mod builtins;
mod cases;
#[cfg(target_os = "linux")]
mod cpu_time;
mod decisions;
mod examples;
mod generated;
mod generator;
mod inputs;
mod judge;
mod patterns;
mod references;

/// Runs a test with the stack that an evaluation has.
fn with_stack(test: impl FnOnce() + Send + 'static) {
    let thread = std::thread::Builder::new().stack_size(ikada_rego::STACK_BYTES);
    assert!(thread.spawn(test).unwrap().join().is_ok());
}
