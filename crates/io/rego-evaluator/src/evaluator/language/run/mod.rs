//! Evaluates bodies by backtracking.
//!
//! A step calls its continuation once for each way in which it holds. Whatever tries several ways
//! undoes the bindings of one before it tries the next.

mod documents;
mod frame;
mod rules;

use super::{
    Fault,
    functions::Function,
    plan::{Action, Body, Comprehension, Replacement, Step, Term},
    syntax::Collection,
    tree::{NodeId, Tree},
    values,
};
use crate::evaluator::value::Value;
use frame::Frame;
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

/// How many bodies and iterations may be open at once. Each takes a part of the stack.
const MAX_DEPTH: usize = 1500;

/// Whether the search goes on after a solution.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Flow {
    More,
    Enough,
}

type Search = Result<Flow, Fault>;
type Solved<'a> = &'a mut dyn FnMut(&mut Frame) -> Search;
type Found<'a> = &'a mut dyn FnMut(&mut Frame, &Value) -> Search;

/// What `with` has put in the place of a function.
#[derive(Clone)]
enum Substitute {
    Value(Value),
    Function(Function),
}

/// An evaluation, or the part of one within a `with`.
pub(super) struct Evaluation<'a> {
    tree: &'a Tree,
    depth: Rc<Cell<usize>>,
    input: Option<Value>,
    /// The parts of `data` that no rule defines.
    data: Value,
    /// The rules and packages that `with` has replaced by a part of `data`.
    replaced: Vec<NodeId>,
    substitutes: Vec<(Function, Substitute)>,
    cache: RefCell<BTreeMap<NodeId, rules::Results>>,
}

impl<'a> Evaluation<'a> {
    pub fn new(tree: &'a Tree, input: Option<Value>, data: Value) -> Self {
        Evaluation {
            tree,
            depth: Rc::default(),
            input,
            data,
            replaced: Vec::new(),
            substitutes: Vec::new(),
            cache: RefCell::default(),
        }
    }

    /// A copy that has computed nothing yet.
    fn fork(&self) -> Evaluation<'a> {
        Evaluation {
            depth: self.depth.clone(),
            replaced: self.replaced.clone(),
            substitutes: self.substitutes.clone(),
            ..Evaluation::new(self.tree, self.input.clone(), self.data.clone())
        }
    }

    fn with(&self, replacements: &[Replacement], frame: &Frame) -> Option<Evaluation<'a>> {
        let mut inner = self.fork();
        for replacement in replacements {
            match replacement {
                Replacement::Input(path, term) => {
                    inner.input = Some(values::replace(inner.input, path, frame.value(term)?));
                }
                Replacement::Data(path, term) => {
                    inner.data = values::replace(Some(inner.data), path, frame.value(term)?);
                    inner.replaced.extend(self.tree.find(path));
                }
                Replacement::Result(function, term) => {
                    let substitute = Substitute::Value(frame.value(term)?);
                    inner.substitutes.push((*function, substitute));
                }
                Replacement::Function(function, other) => {
                    let substitute = Substitute::Function(*other);
                    inner.substitutes.push((*function, substitute));
                }
            }
        }
        Some(inner)
    }

    /// Searches for the solutions of steps.
    fn solve(&self, steps: &[Step], frame: &mut Frame, solved: Solved<'_>) -> Search {
        let depth = self.depth.get();
        if let Some(step) = steps.first().filter(|_| depth >= MAX_DEPTH) {
            let reason = format!("more than {MAX_DEPTH} iterations and rules are nested");
            return Err(Fault::new(step.line, reason).in_module(frame.module));
        }
        self.depth.set(depth + 1);
        let flow = self.solve_in_turn(steps, frame, solved);
        self.depth.set(depth);
        flow
    }

    /// A step that has at most one solution needs no stack while the later ones run.
    fn solve_in_turn(&self, steps: &[Step], frame: &mut Frame, solved: Solved<'_>) -> Search {
        for (at, step) in steps.iter().enumerate() {
            if !step.is_negated && iterates(&step.action, frame) {
                let rest = &steps[at + 1..];
                return self.step(step, frame, &mut |frame| self.solve(rest, frame, solved));
            }
            let mark = frame.mark();
            let holds = self.step(step, frame, &mut |_| Ok(Flow::Enough))? == Flow::Enough;
            if step.is_negated {
                frame.undo(mark);
            }
            if holds == step.is_negated {
                return Ok(Flow::More);
            }
        }
        solved(frame)
    }

    /// Whether a nested body has a solution. It binds nothing.
    fn holds(&self, body: &Body, frame: &mut Frame) -> Result<bool, Fault> {
        let mark = frame.mark();
        let flow = self.solve(&body.steps, frame, &mut |_| Ok(Flow::Enough))?;
        frame.undo(mark);
        Ok(flow == Flow::Enough)
    }

    fn step(&self, step: &Step, frame: &mut Frame, solved: Solved<'_>) -> Search {
        if step.with.is_empty() {
            return self.action(step, frame, solved);
        }
        match self.with(&step.with, frame) {
            Some(inner) => inner.action(step, frame, solved),
            None => Ok(Flow::More),
        }
    }

    fn action(&self, step: &Step, frame: &mut Frame, solved: Solved<'_>) -> Search {
        let mut solved_if = |holds: bool, frame: &mut Frame| match holds {
            true => solved(frame),
            false => Ok(Flow::More),
        };
        match &step.action {
            Action::Test(term) => self.each_value(term, frame, &mut |frame, value| {
                solved_if(!matches!(value, Value::Bool(false)), frame)
            }),
            Action::Unify { left, right, .. } => match (left, right) {
                (Term::Reference(..), Term::Reference(..)) => {
                    self.each_value(left, frame, &mut |frame, left| {
                        self.each_value(right, frame, &mut |frame, right| {
                            solved_if(left == right, frame)
                        })
                    })
                }
                (reference @ Term::Reference(..), other)
                | (other, reference @ Term::Reference(..)) => {
                    self.each_value(reference, frame, &mut |frame, value| {
                        solved_if(frame.matches(other, value), frame)
                    })
                }
                _ => solved_if(frame.unify(left, right), frame),
            },
            Action::Call {
                function,
                arguments,
                result,
            } => {
                let Some(arguments) = frame.values(arguments) else {
                    return Ok(Flow::More);
                };
                let mut found = |frame: &mut Frame, value: &Value| {
                    let holds = match result {
                        Some(result) => frame.matches(result, value),
                        None => !matches!(value, Value::Bool(false)),
                    };
                    solved_if(holds, frame)
                };
                if *function == Function::Walk {
                    return walk(&arguments[0], frame, &mut found);
                }
                match self.call(*function, arguments, frame.module, step.line)? {
                    Some(value) => found(frame, &value),
                    None => Ok(Flow::More),
                }
            }
            _ => solved_if(self.nested(step, frame)?, frame),
        }
    }

    /// Evaluates a step that has bodies of its own.
    fn nested(&self, step: &Step, frame: &mut Frame) -> Result<bool, Fault> {
        match &step.action {
            Action::Collect(slot, comprehension) => {
                let value = self.collect(comprehension, frame, step.line)?;
                Ok(frame.bind(*slot, &value))
            }
            Action::Every {
                key,
                value,
                collection,
                body,
            } => {
                let collection = frame.get(*collection).cloned();
                let Some(collection) = collection.filter(values::is_collection) else {
                    return Ok(false);
                };
                let mark = frame.mark();
                for (entry_key, entry_value) in values::entries(&collection) {
                    frame.bind(*key, &entry_key);
                    frame.bind(*value, entry_value);
                    let holds = self.holds(body, frame)?;
                    frame.undo(mark);
                    if !holds {
                        return Ok(false);
                    }
                }
                Ok(true)
            }
            Action::Not(body) => Ok(!self.holds(body, frame)?),
            action => {
                let decisive = matches!(action, Action::Or(_));
                for body in action.bodies() {
                    if self.holds(body, frame)? == decisive {
                        return Ok(decisive);
                    }
                }
                Ok(!decisive)
            }
        }
    }

    fn collect(&self, of: &Comprehension, frame: &mut Frame, line: u32) -> Result<Value, Fault> {
        let mut array = Vec::new();
        let mut set = BTreeSet::new();
        let mut object = BTreeMap::new();
        let mark = frame.mark();
        self.solve(&of.body.steps, frame, &mut |frame| {
            let key = of.key.as_ref().and_then(|key| frame.value(key));
            match (key, frame.value(&of.value)) {
                (Some(key), Some(value)) => {
                    if *object.entry(key).or_insert_with(|| value.clone()) != value {
                        let reason = "a comprehension has two values for one key";
                        return Err(Fault::new(line, reason).in_module(frame.module));
                    }
                }
                (_, value) if of.collection == Collection::Set => set.extend(value),
                (_, value) => array.extend(value),
            }
            Ok(Flow::More)
        })?;
        frame.undo(mark);
        Ok(match of.collection {
            Collection::Array => array.into(),
            Collection::Set => set.into(),
            Collection::Object => object.into(),
        })
    }

    fn call(
        &self,
        function: Function,
        arguments: Vec<Value>,
        module: usize,
        line: u32,
    ) -> Result<Option<Value>, Fault> {
        let mut substitutes = self.substitutes.iter().rev();
        match (substitutes.find(|(it, _)| *it == function), function) {
            (Some((_, Substitute::Value(value))), _) => Ok(Some(value.clone())),
            // A substitute can call the function that it replaces.
            (Some((_, Substitute::Function(other))), _) => {
                let mut inner = self.fork();
                inner.substitutes.clear();
                inner.call(*other, arguments, module, line)
            }
            (None, Function::Rule(node)) => self.rule_value(node, arguments),
            (None, _) => function
                .call(&arguments)
                .map_err(|reason| Fault::new(line, reason).in_module(module)),
        }
    }
}

/// Whether an action can have several solutions.
fn iterates(action: &Action, frame: &Frame) -> bool {
    let has_open_key = |term: &Term| match term {
        Term::Reference(_, path) => !path.iter().all(|key| frame.is_bound(key)),
        _ => false,
    };
    match action {
        Action::Test(term) => has_open_key(term),
        Action::Unify { left, right, .. } => has_open_key(left) || has_open_key(right),
        Action::Call { function, .. } => *function == Function::Walk,
        _ => false,
    }
}

/// The built-in `walk`: finds `[path, value]` for a value and all within it.
fn walk(root: &Value, frame: &mut Frame, found: Found<'_>) -> Search {
    let mark = frame.mark();
    let mut path = Vec::new();
    let mut open = Vec::new();
    let mut next = Some(root);
    loop {
        if let Some(value) = next {
            let pair = vec![Value::from(path.clone()), value.clone()];
            if found(frame, &pair.into())? == Flow::Enough {
                return Ok(Flow::Enough);
            }
            frame.undo(mark);
            open.push(values::entries(value));
        }
        let Some(entries) = open.last_mut() else {
            return Ok(Flow::More);
        };
        let entry = entries.next();
        next = entry.as_ref().map(|(_, value)| *value);
        match entry {
            Some((key, _)) => path.push(key),
            None => {
                open.pop();
                path.pop();
            }
        }
    }
}
