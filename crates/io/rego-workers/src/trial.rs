//! Compiles and evaluates once, for the control plane and `ikadactl`. Each call blocks its thread,
//! and uses one worker of the current [`Holder`]'s share.

use crate::{
    Question,
    limits::Limits,
    programs::{combine, document_error, is_denial, without_secrets},
    worker::{CompileFailure, Idle, Worker},
};
use ikada_model::kinds::mesh_opa::{Document, Module};
use ikada_rego::{
    CompileError, CompileWarnings, Decision, DocumentError, EvaluationError, MAX_WAIT,
    OtherPackages, RegoSandbox, Request, WorkerError, modules_of,
};
use ikada_shares::{Holder, Pool};
use parking_lot::Mutex;
use std::sync::{Arc, LazyLock, mpsc};
use tokio::runtime::{Builder, Handle, Runtime};

/// A larger worker is not used again. Its free memory would add to the limit of the next program,
/// which a sidecar would not allow.
const MAX_REUSED_SIZE: usize = 4 << 20;

static TURNS: Pool = Pool::new(16);
static IDLE: LazyLock<Arc<Idle>> = LazyLock::new(|| Idle::new(0));

/// The runtime that drives the workers. A caller may have none, or may be blocking its own.
fn runtime() -> Result<Handle, WorkerError> {
    static RUNTIME: Mutex<Option<Runtime>> = Mutex::new(None);
    let runtime = &mut *RUNTIME.lock();
    let runtime = match runtime {
        Some(runtime) => runtime,
        None => {
            let mut builder = Builder::new_multi_thread();
            builder.worker_threads(1).thread_name("rego-workers");
            runtime.insert(builder.enable_all().build()?)
        }
    };
    Ok(runtime.handle().clone())
}

/// Runs `work`, and kills its worker if it has not finished after [`MAX_WAIT`].
fn run<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> Result<T, WorkerError> {
    let turn = TURNS
        .try_acquire(Holder::current())
        .map_err(|_| WorkerError::Busy)?;
    let (sender, result) = mpsc::channel();
    runtime()?.spawn(async move {
        let outcome = tokio::time::timeout(MAX_WAIT, work).await;
        // The caller's next work must find this turn free.
        drop(turn);
        drop(sender.send(outcome.ok()));
    });
    result.recv().ok().flatten().ok_or(WorkerError::Unfinished)
}

async fn borrow_worker() -> Result<Worker, WorkerError> {
    match IDLE.take() {
        Some(worker) => Ok(worker),
        None => Worker::start().await,
    }
}

fn return_worker(worker: Worker) {
    if worker.size() <= MAX_REUSED_SIZE {
        IDLE.put(worker);
    }
}

/// The sandbox whose limits the kernel enforces.
pub(crate) struct WorkerSandbox;

impl RegoSandbox for WorkerSandbox {
    fn compile(
        &self,
        modules: Vec<Module>,
        others: OtherPackages,
    ) -> Result<Result<CompileWarnings, CompileError>, WorkerError> {
        run(async move {
            let mut worker = borrow_worker().await?;
            let compiled = worker.compile(&modules, others, Limits::FULL).await;
            return_worker(worker);
            match compiled {
                Ok(warnings) => Ok(Ok(warnings)),
                Err(CompileFailure::Modules(error)) => Ok(Err(error)),
                Err(CompileFailure::Worker(error)) => Err(error),
            }
        })?
    }

    fn evaluate(
        &self,
        document: &Document,
        shadow: bool,
        request: Request,
    ) -> Result<Option<Result<Decision, EvaluationError>>, DocumentError> {
        let outcomes = ask(document, shadow, Some(Question::from(request)))?;
        Ok((!outcomes.is_empty()).then(|| combine(outcomes)))
    }
}

/// Compiles each program, and asks them until one denies.
fn ask(
    document: &Document,
    shadow: bool,
    mut question: Option<Question>,
) -> Result<Vec<Result<Decision, EvaluationError>>, DocumentError> {
    let groups = document.groups_of(shadow);
    if groups.is_empty() {
        return Ok(Vec::new());
    }
    let document = document.clone();
    run(async move {
        let mut outcomes = Vec::new();
        for group in groups {
            let modules = modules_of(&document, &group)?;
            let mut worker = borrow_worker().await?;
            worker
                .compile(&modules, OtherPackages::Missing, Limits::FULL)
                .await
                .map_err(|failure| document_error(failure, &modules))?;
            if let Some(asked) = &question {
                let outcome = worker.decide(asked).await;
                if let Err(EvaluationError::Worker(error)) = outcome {
                    return Err(error.into());
                }
                question.take_if(|_| is_denial(&outcome));
                outcomes.push(without_secrets(outcome, &modules));
            }
            return_worker(worker);
        }
        Ok(outcomes)
    })?
}
