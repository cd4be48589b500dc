//! The calls of one side during one step, and their record.

use super::client::{CallDestination, ChainClient};
use crate::harm::{
    CALL_TIMEOUT_SECONDS, Second,
    layout::{MAX_INSTANCES, SERVICES},
    observations::StepObservations,
    queue::WorkQueue,
    scenario::{HarmStep, LongCallKind},
};
use anyhow::{Context, Result, ensure};
use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep_until, timeout, timeout_at},
};

/// It takes about 17 s on a slow link.
pub const LARGE_ANSWER_BYTES: usize = 2_000_000;

/// What a call tells its application. It is a path, a method of gRPC, or a line.
#[derive(Clone, Copy)]
pub enum CallWord {
    /// It is answered at once, and not counted.
    Hello,
    /// The client's call with this number, or one that it has caused.
    Chain(usize),
    /// The index of a long call.
    Long(usize),
}

impl CallWord {
    /// Returns `None` for a probe.
    pub fn parse(text: &str) -> Option<CallWord> {
        match text.split_once('-') {
            Some(("chain", number)) => number.parse().ok().map(CallWord::Chain),
            Some(("long", index)) => index.parse().ok().map(CallWord::Long),
            _ => (text == "hello").then_some(CallWord::Hello),
        }
    }
}

impl fmt::Display for CallWord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CallWord::Hello => f.write_str("hello"),
            CallWord::Chain(number) => write!(f, "chain-{number}"),
            CallWord::Long(index) => write!(f, "long-{index}"),
        }
    }
}

pub struct SideRecord {
    pub observations: StepObservations,
    pub queues: [WorkQueue; MAX_INSTANCES],
    /// One line for each failed call of any caller.
    pub errors: Vec<String>,
}

/// One side of the current step.
pub struct RunningSide {
    pub step: HarmStep,
    pub start: Instant,
    record: Mutex<SideRecord>,
}

impl RunningSide {
    pub fn new(step: &HarmStep, start: Instant) -> Arc<RunningSide> {
        Arc::new(RunningSide {
            step: step.clone(),
            start,
            record: Mutex::new(SideRecord {
                observations: StepObservations::new(step),
                queues: Default::default(),
                errors: Vec::new(),
            }),
        })
    }

    pub fn record(&self) -> MutexGuard<'_, SideRecord> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn at(&self, second: Second) -> Instant {
        self.start + Duration::from_secs(second as u64)
    }

    /// Returns the second in which the client's call with this number begins.
    pub fn second_of(&self, number: usize) -> Second {
        number / self.step.layout.calls_per_second
    }

    fn start_of(&self, number: usize) -> Instant {
        let millis = number * 1000 / self.step.layout.calls_per_second;
        self.start + Duration::from_millis(millis as u64)
    }

    pub fn deadline_of(&self, number: usize) -> Instant {
        self.start_of(number) + Duration::from_secs(CALL_TIMEOUT_SECONDS as u64)
    }

    /// Makes all calls of the client, and returns when they have ended.
    pub async fn make_calls(self: Arc<Self>, client: Arc<ChainClient>) {
        let mut calls = JoinSet::new();
        for index in 0..self.step.long_calls.len() {
            calls.spawn(self.clone().make_long_call(client.clone(), index));
        }

        for number in 0..self.step.seconds() * self.step.layout.calls_per_second {
            sleep_until(self.start_of(number)).await;
            let side = self.clone();
            let client = client.clone();
            calls.spawn(async move {
                let has_succeeded = side.call_service(&client, 0, number).await;
                let began = side.second_of(number);
                let ended = side.start.elapsed().as_secs() as Second;
                if !has_succeeded || side.step.awaits_repair(began, ended) {
                    side.record().observations.seconds[began].failed += 1;
                }
            });
        }
        calls.join_all().await;
    }

    /// Makes one hop of a chain, and returns true if it succeeds.
    pub async fn call_service(&self, client: &ChainClient, service: usize, number: usize) -> bool {
        self.record().observations.seconds[self.second_of(number)].sent[service] += 1;
        let to = CallDestination {
            service,
            is_standby: false,
        };
        let word = CallWord::Chain(number).to_string();

        let call = client.call(to, &word, self.step.is_get(number));
        let result = timeout_at(self.deadline_of(number), call).await;
        self.note_result(&word, service, result.context("no answer").flatten())
    }

    async fn make_long_call(self: Arc<Self>, client: Arc<ChainClient>, index: usize) {
        sleep_until(self.at(HarmStep::LONG_CALLS_START)).await;
        let call = self.step.long_calls[index];
        let to = CallDestination {
            service: call.service,
            is_standby: call.is_to_standby,
        };
        let word = CallWord::Long(index).to_string();

        let limit = self.at(self.step.seconds()) - Instant::now();
        let answer = timeout(limit, client.call(to, &word, true)).await;
        let result = answer.context("no answer").flatten().and_then(|size| {
            let is_complete = call.kind != LongCallKind::Large || size == LARGE_ANSWER_BYTES;
            ensure!(is_complete, "only {size} bytes");
            Ok(size)
        });
        let has_succeeded = self.note_result(&word, call.service, result);
        self.record().observations.long_calls[index].has_succeeded = has_succeeded;
    }

    fn note_result(&self, word: &str, service: usize, result: Result<usize>) -> bool {
        if let Err(error) = &result {
            let at = self.start.elapsed().as_secs_f64();
            let line = format!("{at:5.1} s  {word} to {}: {error:#}", SERVICES[service]);
            self.record().errors.push(line);
        }
        result.is_ok()
    }
}
