//! The parent's side of one worker.

use super::{
    process::{Process, Stop},
    protocol::{Compiled, Decided, Order, Parsed, Question, Reply, line},
};
use crate::limits::{Limits, SMALL_REQUEST};
use ikada_model::kinds::mesh_opa::Module;
use ikada_rego::{CompileError, Decision, EvaluationError, MAX_WAIT, OtherPackages, WorkerError};
use serde::de::DeserializeOwned;
use std::io;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    process::{ChildStdin, ChildStdout},
    time::timeout,
};

/// It is far more than the largest decision takes in JSON.
const MAX_REPLY: u64 = 16 << 20;

/// Why a worker has no program.
#[derive(Debug)]
pub(crate) enum CompileFailure {
    Modules(CompileError),
    Worker(WorkerError),
}

impl From<Stop> for CompileFailure {
    fn from(stop: Stop) -> CompileFailure {
        let Limits { time, memory } = Limits::COMPILE;
        let message = match stop {
            Stop::Time => format!("the compilation takes longer than {time:?}"),
            Stop::Memory => format!("the compilation needs more than {} MiB", memory >> 20),
            Stop::Stack => "the modules are nested too deeply for the compiler".to_owned(),
            Stop::Crash(status) => format!("the compiler has crashed ({status})"),
            Stop::Worker(error) => return CompileFailure::Worker(error),
        };
        CompileFailure::Modules(CompileError {
            module: None,
            message,
        })
    }
}

impl From<Stop> for EvaluationError {
    fn from(stop: Stop) -> EvaluationError {
        match stop {
            Stop::Time => EvaluationError::Timeout,
            Stop::Memory => EvaluationError::OutOfMemory,
            Stop::Stack => EvaluationError::TooDeep,
            Stop::Crash(status) => EvaluationError::Other {
                reason: format!("the evaluator has crashed ({status})"),
            },
            Stop::Worker(error) => EvaluationError::Worker(error),
        }
    }
}

/// A child process that holds at most one program. Dropping it kills the process.
pub(crate) struct Worker {
    process: Process,
    orders: ChildStdin,
    replies: BufReader<ChildStdout>,
    /// It has not finished its last order.
    is_busy: bool,
    limits: Limits,
    size: usize,
    /// Its size after the compilation.
    loaded_size: usize,
}

impl Worker {
    pub async fn start() -> Result<Worker, WorkerError> {
        let spawned = tokio::task::spawn_blocking(Process::spawn).await;
        let (process, orders, replies) = spawned.map_err(io::Error::other)??;
        Ok(Worker {
            process,
            orders: ChildStdin::from_std(orders)?,
            replies: BufReader::new(ChildStdout::from_std(replies)?),
            is_busy: false,
            limits: Limits::FULL,
            size: 0,
            loaded_size: 0,
        })
    }

    /// The bytes that it has gained since its start.
    pub fn size(&self) -> usize {
        self.size
    }

    /// Whether it can take another order. One that evaluations have left much larger cannot,
    /// because that memory may be in caches, where the next evaluation would lack it.
    pub fn is_usable(&self) -> bool {
        !self.is_busy && self.size <= self.loaded_size + self.limits.memory / 2
    }

    pub(super) fn is_running(&self) -> bool {
        self.process.is_running()
    }

    /// Replaces the program, whose evaluations get these `limits`.
    pub async fn compile(
        &mut self,
        modules: &[Module],
        others: OtherPackages,
        limits: Limits,
    ) -> Result<ikada_rego::CompileWarnings, CompileFailure> {
        let order = line(&Order::Compile {
            modules: modules.into(),
            others,
            limits,
        });
        self.send(&order).await?;
        let compiled: Compiled = self.receive().await?;
        self.is_busy = false;
        self.limits = limits;
        self.loaded_size = self.size;
        compiled.map_err(CompileFailure::Modules)
    }

    pub async fn decide(&mut self, question: &Question) -> Decided {
        self.send(&question.order).await?;
        if question.size() > SMALL_REQUEST {
            match self.receive::<Parsed>().await {
                // It is no failure, which a policy may allow: any client can send such a request.
                Err(Stop::Time | Stop::Memory | Stop::Stack) if self.limits == Limits::FULL => {
                    return Ok(Decision {
                        body: "The request is too large to be authorized.\n".to_owned(),
                        ..Decision::denial(413)
                    });
                }
                parsed => parsed?,
            }
        }
        let decided = self.receive().await?;
        self.is_busy = false;
        decided
    }

    async fn send(&mut self, order: &[u8]) -> Result<(), Stop> {
        self.is_busy = true;
        let write = async {
            self.orders.write_all(order).await?;
            self.orders.flush().await
        };
        // If the worker has ended, the missing reply shows why.
        match timeout(MAX_WAIT, write).await {
            Ok(_) => Ok(()),
            Err(_) => Err(Stop::Worker(WorkerError::Unfinished)),
        }
    }

    async fn receive<T: DeserializeOwned>(&mut self) -> Result<T, Stop> {
        let mut text = Vec::new();
        let mut replies = (&mut self.replies).take(MAX_REPLY);
        let read = timeout(MAX_WAIT, replies.read_until(b'\n', &mut text)).await;
        if read.is_err() {
            return Err(Stop::Worker(WorkerError::Unfinished));
        }
        let Ok(Reply { outcome, size }) = serde_json::from_slice(&text) else {
            return Err(self.process.cause_of_end().await);
        };
        self.size = size;
        Ok(outcome)
    }
}
