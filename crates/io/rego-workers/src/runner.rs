//! The workers of one program in a proxy.
//!
//! Each program has its own workers, and a share of the turns to run one. While all its full turns
//! are taken, a request gets a brief turn, which is enough for an ordinary evaluation. So requests
//! that exhaust the limits wait only for each other. One that exceeds a brief turn starts again in
//! a full one.

use crate::{
    Question,
    limits::Limits,
    worker::{CompileFailure, Idle, Worker},
};
use ikada_model::kinds::mesh_opa::Module;
use ikada_rego::{CompileError, Decision, EvaluationError, OtherPackages};
use ikada_shares::{Holder, Permit, Pool};
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};
use tokio::{sync::oneshot, task::JoinHandle};

/// Together these bound the memory of all running workers, which counts towards a Pod's limit.
static FULL_TURNS: Pool = Pool::with_share(3, 2);
static BRIEF_TURNS: Pool = Pool::with_share(4, 2);
/// No decision waits for a module in shadow mode.
static SHADOW_TURNS: Pool = Pool::new(1);
/// A new program does not wait for the evaluations of the one that it replaces.
static COMPILE_TURNS: Pool = Pool::new(2);

type Outcome = Result<Decision, EvaluationError>;
type Starting = JoinHandle<Result<Worker, CompileFailure>>;

/// The workers that have the same program and limits.
#[derive(Clone)]
struct Lane {
    modules: Arc<[Module]>,
    limits: Limits,
    idle: Arc<Idle>,
}

impl Lane {
    async fn start_worker(&self) -> Result<Worker, CompileFailure> {
        let mut worker = Worker::start().await.map_err(CompileFailure::Worker)?;
        worker
            .compile(&self.modules, OtherPackages::Missing, self.limits)
            .await?;
        Ok(worker)
    }

    /// The evaluation goes on if the caller gives up. Otherwise a client could have healthy workers
    /// killed by cancelling its requests.
    async fn decide(&self, question: &Question, turn: Permit) -> Outcome {
        let (sender, outcome) = oneshot::channel();
        let lane = self.clone();
        let question = question.clone();
        tokio::spawn(async move {
            let mut spare = None;
            drop(sender.send(lane.evaluate(&question, &mut spare).await));
            if let Some(starting) = spare
                && let Ok(Ok(worker)) = starting.await
            {
                lane.idle.put(worker);
            }
            // The next request must not wait for the replacement of a worker that this has ended.
            if lane.idle.is_empty()
                && let Ok(worker) = lane.start_worker().await
            {
                lane.idle.put(worker);
            }
            drop(turn);
        });
        outcome.await.unwrap_or(Err(EvaluationError::Timeout))
    }

    /// Starts a worker, but takes another if that is free sooner, because a compilation can take
    /// seconds. The one that is still starting is then left in `spare`.
    async fn first_free(&self, spare: &mut Option<Starting>) -> Result<Worker, EvaluationError> {
        let lane = self.clone();
        let mut starting = tokio::spawn(async move { lane.start_worker().await });
        tokio::select! {
            started = &mut starting => match started {
                Ok(Ok(worker)) => Ok(worker),
                Ok(Err(CompileFailure::Worker(error))) => Err(EvaluationError::Worker(error)),
                Ok(Err(CompileFailure::Modules(_))) | Err(_) => Err(EvaluationError::NotCompiled),
            },
            worker = self.idle.next() => {
                *spare = Some(starting);
                Ok(worker)
            }
        }
    }

    async fn evaluate(&self, question: &Question, spare: &mut Option<Starting>) -> Outcome {
        let mut worker = match self.idle.take() {
            Some(worker) => worker,
            None => self.first_free(spare).await?,
        };
        let outcome = worker.decide(question).await;
        self.idle.put(worker);
        outcome
    }
}

/// A compiled program. Its workers end with its last clone.
#[derive(Clone)]
pub(crate) struct Runner {
    holder: Holder,
    shadow: bool,
    full: Lane,
    brief: Lane,
}

impl Runner {
    pub async fn compile(modules: &[Module], shadow: bool) -> Result<Runner, CompileFailure> {
        static PROGRAMS: AtomicU64 = AtomicU64::new(0);
        // Without an evaluator, a child process would run this program's `main`.
        if !ikada_rego::has_evaluator() {
            return Err(CompileFailure::Modules(CompileError::no_evaluator()));
        }

        let name = PROGRAMS.fetch_add(1, Ordering::Relaxed).to_string();
        let holder = Holder::Tenant(name.into());
        let full = Lane {
            modules: modules.into(),
            limits: Limits::FULL,
            idle: Idle::new(1),
        };
        let brief = Lane {
            modules: full.modules.clone(),
            limits: Limits::BRIEF,
            idle: Idle::new(0),
        };
        let _turn = COMPILE_TURNS.acquire(holder.clone()).await;
        full.idle.put(full.start_worker().await?);
        Ok(Runner {
            holder,
            shadow,
            full,
            brief,
        })
    }

    pub fn modules(&self) -> &[Module] {
        &self.full.modules
    }

    pub async fn decide(&self, question: &Question) -> Outcome {
        let turn_in = |pool: &'static Pool| pool.acquire(self.holder.clone());
        if self.shadow {
            let turn = turn_in(&SHADOW_TURNS).await;
            return self.full.decide(question, turn).await;
        }
        let (lane, turn) = tokio::select! {
            biased;
            turn = turn_in(&FULL_TURNS) => (&self.full, turn),
            turn = turn_in(&BRIEF_TURNS) => (&self.brief, turn),
        };
        match lane.decide(question, turn).await {
            Err(EvaluationError::Timeout | EvaluationError::OutOfMemory)
                if lane.limits == Limits::BRIEF =>
            {
                let turn = turn_in(&FULL_TURNS).await;
                self.full.decide(question, turn).await
            }
            outcome => outcome,
        }
    }
}
