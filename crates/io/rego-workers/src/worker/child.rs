//! The inside of a worker.

use super::{
    os::Confinement,
    protocol::{Compiled, Decided, MARKER, Order, Parsed, Reply, line},
};
use crate::{
    limits::{Limits, SMALL_REQUEST},
    programs::is_denial,
    trial::WorkerSandbox,
};
use ikada_model::kinds::mesh_opa::Module;
use ikada_rego::{
    CompileError, CompileWarnings, Decision, EvaluationError, OtherPackages, Request, STACK_BYTES,
};
use serde::Serialize;
use std::{
    io::{self, BufRead, Read, Write},
    panic::catch_unwind,
    process::exit,
    thread,
};

/// The compiled modules that a worker holds.
pub trait RegoEvaluator: Sized + 'static {
    /// What modules see of a request.
    type Input: From<Request>;

    fn compile(modules: &[Module], others: OtherPackages) -> Result<Self, CompileError>;

    fn warnings(&self) -> CompileWarnings;

    fn decide(&mut self, input: &Self::Input) -> Result<Decision, EvaluationError>;

    /// The same request with the path that a lenient server reads, if that differs.
    fn lenient(input: &Self::Input) -> Option<Self::Input>;
}

/// In a worker, follows the parent's orders and never returns. In any other process, installs
/// workers as the sandbox of `ikada-rego`. It must run before `main`.
pub fn serve_or_install<E: RegoEvaluator>() {
    if std::env::var_os(MARKER).is_none() {
        ikada_rego::install(&WorkerSandbox);
        return;
    }
    let work = || exit(i32::from(!matches!(catch_unwind(serve::<E>), Ok(Ok(())))));
    if let Ok(thread) = thread::Builder::new().stack_size(STACK_BYTES).spawn(work) {
        super::os::watch_parent(thread);
    }
    exit(1);
}

/// Follows orders until the parent closes the pipe.
fn serve<E: RegoEvaluator>() -> io::Result<()> {
    let mut child = Child::<E>::new()?;
    let mut orders = io::stdin().lock();
    loop {
        let mut text = Vec::new();
        if orders.read_until(b'\n', &mut text)? == 0 {
            return Ok(());
        }
        match serde_json::from_slice(&text)? {
            Order::Compile {
                modules,
                others,
                limits,
            } => {
                let outcome = child.compile(&modules, others, limits)?;
                child.reply(outcome)?;
            }
            Order::Decide {
                request,
                body_bytes,
            } => {
                let mut request = request.into_owned();
                request.body = vec![0; body_bytes];
                orders.read_exact(&mut request.body)?;
                let outcome = child.decide(request, text.len() + body_bytes)?;
                child.reply(outcome)?;
            }
        }
    }
}

/// The program must allow the request, also with the path that a lenient server reads.
fn evaluate<E: RegoEvaluator>(program: &mut E, input: E::Input) -> Decided {
    let exact = program.decide(&input);
    let Some(lenient) = (!is_denial(&exact)).then(|| E::lenient(&input)).flatten() else {
        return exact;
    };
    // The limit has room for only one input.
    drop(input);
    match program.decide(&lenient) {
        Ok(decision) if decision.allowed => exact,
        denial_or_failure => denial_or_failure,
    }
}

struct Child<E> {
    confinement: Confinement,
    program: Option<E>,
    limits: Limits,
    /// The size of this process before the first order.
    empty_size: usize,
    /// Its size with the program.
    loaded_size: usize,
}

impl<E: RegoEvaluator> Child<E> {
    fn new() -> io::Result<Self> {
        let confinement = Confinement::new()?;
        let size = confinement.size()?;
        Ok(Child {
            confinement,
            program: None,
            limits: Limits::FULL,
            empty_size: size,
            loaded_size: size,
        })
    }

    fn compile(
        &mut self,
        modules: &[Module],
        others: OtherPackages,
        limits: Limits,
    ) -> io::Result<Compiled> {
        self.program = None;
        self.confinement.begin(self.empty_size, Limits::COMPILE)?;
        let compiled =
            E::compile(modules, others).map(|program| self.program.insert(program).warnings());
        self.limits = limits;
        self.loaded_size = self.confinement.size()?;
        Ok(compiled)
    }

    fn decide(&mut self, request: Request, bytes: usize) -> io::Result<Decided> {
        let limits = self.limits.beside_input(bytes);
        let input = if bytes > SMALL_REQUEST {
            self.confinement.begin(self.loaded_size, self.limits)?;
            let input = E::Input::from(request);
            self.reply::<Parsed>(())?;
            self.confinement.begin(self.loaded_size, limits)?;
            input
        } else {
            self.confinement.begin(self.loaded_size, limits)?;
            E::Input::from(request)
        };
        Ok(match &mut self.program {
            Some(program) => evaluate(program, input),
            None => Err(EvaluationError::NotCompiled),
        })
    }

    fn reply<T: Serialize>(&self, outcome: T) -> io::Result<()> {
        self.confinement.stop_clock()?;
        let size = self.confinement.size()?.saturating_sub(self.empty_size);
        let mut replies = io::stdout().lock();
        replies.write_all(&line(&Reply { outcome, size }))?;
        replies.flush()
    }
}
