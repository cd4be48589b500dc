//! `ikada-cp`: the control plane.

#[cfg(feature = "opa")]
use ikada_rego_evaluator as _;

/// Commands are allocated by the thread that reads a request and freed by the one that applies it,
/// which the system's allocator is slow at.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: ikada_cp::Allocator = ikada_cp::Allocator;

fn main() -> std::process::ExitCode {
    ikada_cp::main()
}
