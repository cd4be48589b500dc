//! Compiles the Rego modules of OPA policies, and evaluates them for HTTP requests as OPA's Envoy
//! plugin does. A [`Program`] turns the [`Input`] of a request into a [`Decision`].
//!
//! A program or a test gets Rego by linking this crate: `use ikada_rego_evaluator as _;`. No
//! library depends on it, so builds with and without the cargo feature `opa` share all libraries.

mod evaluator;
mod input;
#[cfg(test)]
mod tests;

pub use evaluator::{Fault, Program, Rules, pattern_compilations};
pub use input::{Input, Malformed};

use ikada_model::kinds::mesh_opa::Module;
use ikada_rego::{CompileError, CompileWarnings, Decision, EvaluationError, OtherPackages};

/// The loader calls this before `main`, so every program and every test that links this crate can
/// be its own worker. The number makes LLD, which links the packages, put it after the constructors
/// of C libraries, such as the self-test of the FIPS module.
#[used]
#[expect(unsafe_code, reason = "a constructor is an entry in a special section")]
// SAFETY: the section holds pointers to C functions that may ignore their arguments. This one needs
// nothing that Rust's runtime sets up for `main`.
#[cfg_attr(
    target_vendor = "apple",
    unsafe(link_section = "__DATA,__mod_init_func")
)]
#[cfg_attr(windows, unsafe(link_section = ".CRT$XCU"))]
#[cfg_attr(
    not(any(windows, target_vendor = "apple")),
    unsafe(link_section = ".init_array.99999")
)]
static ENTRY: extern "C" fn() = take_over;

extern "C" fn take_over() {
    ikada_rego_workers::serve_or_install::<Program>();
}

impl ikada_rego_workers::RegoEvaluator for Program {
    type Input = Input;

    fn compile(modules: &[Module], others: OtherPackages) -> Result<Program, CompileError> {
        Program::new(modules, others)
    }

    fn warnings(&self) -> CompileWarnings {
        Program::warnings(self)
    }

    fn decide(&mut self, input: &Input) -> Result<Decision, EvaluationError> {
        Program::decide(self, input)
    }

    fn lenient(input: &Input) -> Option<Input> {
        input.lenient()
    }
}
