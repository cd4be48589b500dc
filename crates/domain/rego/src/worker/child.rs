//! The inside of a worker.

use super::{
    os::Confinement,
    protocol::{Compiled, Decided, MARKER, Order, Parsed, Reply, line},
};
use crate::{
    EvaluationError, Input, OtherPackages, Program, Request, STACK_BYTES,
    limits::{Limits, SMALL_REQUEST},
    programs::is_denial,
};
use ikada_model::kinds::mesh_opa::Module;
use serde::Serialize;
use std::{
    io::{self, BufRead, Read, Write},
    panic::catch_unwind,
    process::exit,
    thread,
};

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
    if std::env::var_os(MARKER).is_none() {
        return;
    }
    let work = || exit(i32::from(!matches!(catch_unwind(serve), Ok(Ok(())))));
    if let Ok(thread) = thread::Builder::new().stack_size(STACK_BYTES).spawn(work) {
        super::os::watch_parent(thread);
    }
    exit(1);
}

/// Follows orders until the parent closes the pipe.
fn serve() -> io::Result<()> {
    let mut child = Child::new()?;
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
fn evaluate(program: &mut Program, input: Input) -> Decided {
    let exact = program.decide(&input);
    let Some(lenient) = (!is_denial(&exact)).then(|| input.lenient()).flatten() else {
        return exact;
    };
    // The limit has room for only one input.
    drop(input);
    match program.decide(&lenient) {
        Ok(decision) if decision.allowed => exact,
        denial_or_failure => denial_or_failure,
    }
}

struct Child {
    confinement: Confinement,
    program: Option<Program>,
    limits: Limits,
    /// The size of this process before the first order.
    empty_size: usize,
    /// Its size with the program.
    loaded_size: usize,
}

impl Child {
    fn new() -> io::Result<Child> {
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
        let compiled = Program::new(modules, others).map(|program| {
            let lacking = self.program.insert(program).lacking_allow();
            lacking.into_iter().map(str::to_owned).collect()
        });
        self.limits = limits;
        self.loaded_size = self.confinement.size()?;
        Ok(compiled)
    }

    fn decide(&mut self, request: Request, bytes: usize) -> io::Result<Decided> {
        let limits = self.limits.beside_input(bytes);
        let input = if bytes > SMALL_REQUEST {
            self.confinement.begin(self.loaded_size, self.limits)?;
            let input = Input::from(request);
            self.reply::<Parsed>(())?;
            self.confinement.begin(self.loaded_size, limits)?;
            input
        } else {
            self.confinement.begin(self.loaded_size, limits)?;
            Input::from(request)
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
