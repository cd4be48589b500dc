//! Compiles and evaluates once, for the control plane and `ikadactl`. Each call blocks its thread.

use crate::{
    CompileError, CompileWarnings, Decision, DocumentError, EvaluationError, OtherPackages,
    Request, WorkerError, modules_of,
};
use ikada_model::kinds::mesh_opa::{Document, Module};
use std::sync::OnceLock;

/// Runs modules with limits on their time and memory.
pub trait RegoSandbox: Sync {
    /// Implements [`compile`].
    fn compile(
        &self,
        modules: Vec<Module>,
        others: OtherPackages,
    ) -> Result<Result<CompileWarnings, CompileError>, WorkerError>;

    /// Implements [`decide`].
    fn evaluate(
        &self,
        document: &Document,
        shadow: bool,
        request: Request,
    ) -> Result<Option<Result<Decision, EvaluationError>>, DocumentError>;
}

static INSTALLED: OnceLock<&'static dyn RegoSandbox> = OnceLock::new();

/// Sets the sandbox of this process. Only the first call has an effect.
pub fn install(sandbox: &'static dyn RegoSandbox) {
    INSTALLED.get_or_init(|| sandbox);
}

/// Whether this program can compile modules.
pub fn has_evaluator() -> bool {
    INSTALLED.get().is_some()
}

fn sandbox() -> &'static dyn RegoSandbox {
    match INSTALLED.get() {
        Some(installed) => *installed,
        None => &NoEvaluator,
    }
}

/// Rejects every module.
struct NoEvaluator;

impl RegoSandbox for NoEvaluator {
    fn compile(
        &self,
        _modules: Vec<Module>,
        _others: OtherPackages,
    ) -> Result<Result<CompileWarnings, CompileError>, WorkerError> {
        Ok(Err(CompileError::no_evaluator()))
    }

    fn evaluate(
        &self,
        document: &Document,
        shadow: bool,
        _request: Request,
    ) -> Result<Option<Result<Decision, EvaluationError>>, DocumentError> {
        let groups = document.groups_of(shadow);
        let Some(group) = groups.first() else {
            return Ok(None);
        };
        Err(CompileError::no_evaluator().locate(&modules_of(document, group)?))
    }
}

/// Compiles the modules of one program.
///
/// # Errors
/// The outer error says nothing about the modules.
pub fn compile(
    modules: Vec<Module>,
    others: OtherPackages,
) -> Result<Result<CompileWarnings, CompileError>, WorkerError> {
    sandbox().compile(modules, others)
}

/// Compiles the modules that a proxy enforces, or those in shadow mode with the libraries. It
/// describes each reference that is always undefined.
///
/// # Errors
/// The control plane could not provide the modules, one of them does not compile, or no worker has
/// answered.
pub fn check(document: &Document, shadow: bool) -> Result<Vec<String>, DocumentError> {
    check_for(document, shadow, &document.modules)
}

/// Like [`check`], but it describes only the references in the `own` modules.
///
/// # Errors
/// As for [`check`].
pub fn check_for(
    document: &Document,
    shadow: bool,
    own: &[Module],
) -> Result<Vec<String>, DocumentError> {
    let is_own = |module: &Module| own.iter().any(|it| it.source() == module.source());
    let mut all = Vec::new();
    for group in document.groups_of(shadow) {
        let modules = modules_of(document, &group)?;
        let warnings = compile(modules.clone(), OtherPackages::Missing)?;
        let warnings = warnings.map_err(|error| error.locate(&modules))?;
        let undefined = warnings.undefined.iter();
        let undefined = undefined.filter(|it| modules.get(it.module).is_some_and(is_own));
        all.extend(undefined.map(|it| it.describe(&modules)));
    }
    Ok(all)
}

/// Decides as a proxy with this document does. It is `None` if there is nothing to ask.
///
/// # Errors
/// As for [`check`].
pub fn decide(
    document: &Document,
    shadow: bool,
    request: Request,
) -> Result<Option<Result<Decision, EvaluationError>>, DocumentError> {
    sandbox().evaluate(document, shadow, request)
}
