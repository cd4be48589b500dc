//! Orders the steps of a body so that each variable is bound before it is needed, and rejects a
//! body that has no such order. The order is OPA's: repeated passes that take each step that is
//! ready.
//!
//! Each reference that is an argument or a part of a term then gets a step of its own, outside any
//! negation. So `not f(input.x)` fails if `input.x` is undefined, but `not input.x == 1` holds.

use super::{
    Fault,
    plan::{Action, Body, Branch, Comprehension, Replacement, Root, Slot, Step, Term},
};
use std::collections::BTreeSet;

type Slots = BTreeSet<Slot>;

struct Ordering<'a> {
    variables: &'a mut Vec<String>,
    bound: Slots,
}

pub(super) fn arrange(branch: &mut Branch) -> Result<(), Fault> {
    let mut ordering = Ordering {
        variables: &mut branch.variables,
        bound: slots_of(&branch.parameters),
    };
    let head = slots_of(branch.keys.iter().chain([&branch.value]));
    ordering.body(&mut branch.body, &[], &head, branch.line)
}

/// The variables of terms, outside their comprehensions.
fn slots_of<'a>(terms: impl IntoIterator<Item = &'a Term>) -> Slots {
    let mut slots = Slots::new();
    for term in terms {
        term.visit(&mut |part| slots.extend(part.slot()));
    }
    slots
}

/// The variables of a step, outside its nested bodies.
fn own_slots(step: &Step) -> Slots {
    let with = step.with.iter().filter_map(Replacement::term);
    let mut slots = slots_of(step.action.terms().into_iter().chain(with));
    if let Action::Every { collection, .. } = step.action {
        slots.insert(collection);
    }
    slots
}

/// Adds the variables of the bodies within a step.
fn add_nested_slots(step: &Step, slots: &mut Slots) {
    let mut bodies = Vec::from_iter(step.action.bodies());
    for term in step.action.terms() {
        term.visit(&mut |part| {
            if let Term::Comprehension(comprehension) = part {
                slots.extend(head_slots(comprehension));
                bodies.push(&comprehension.body);
            }
        });
    }
    for inner in bodies.into_iter().flat_map(|body| &body.steps) {
        slots.extend(own_slots(inner));
        add_nested_slots(inner, slots);
    }
}

fn head_slots(comprehension: &Comprehension) -> Slots {
    slots_of(comprehension.key.iter().chain([&comprehension.value]))
}

/// The variables that a step binds, beside those that were bound before it.
struct Outputs<'a> {
    before: &'a Slots,
    added: Slots,
}

impl Outputs<'_> {
    fn has(&self, slot: Slot) -> bool {
        self.before.contains(&slot) || self.added.contains(&slot)
    }

    fn covers(&self, term: &Term) -> bool {
        slots_of([term]).into_iter().all(|slot| self.has(slot))
    }

    fn add_pattern(&mut self, term: &Term) {
        match term {
            Term::Variable(slot) if !self.has(*slot) => drop(self.added.insert(*slot)),
            Term::Array(items) => items.iter().for_each(|item| self.add_pattern(item)),
            Term::Object(fields) => fields.iter().for_each(|(_, it)| self.add_pattern(it)),
            _ => {}
        }
    }

    /// Adds the variables that references iterate over.
    fn add_keys(&mut self, term: &Term) {
        match term {
            Term::Reference(Root::Variable(root), _) if !self.before.contains(root) => return,
            Term::Reference(_, path) => path.iter().for_each(|key| self.add_pattern(key)),
            _ => {}
        }
        term.parts().into_iter().for_each(|it| self.add_keys(it));
    }

    fn add_unified(&mut self, left: &Term, right: &Term) {
        if self.covers(right) {
            self.add_pattern(left);
        } else if self.covers(left) {
            self.add_pattern(right);
        } else {
            for (left, right) in left.pairs(right).unwrap_or_default() {
                self.add_unified(left, right);
            }
        }
    }

    fn add_action(&mut self, action: &Action) {
        action.terms().into_iter().for_each(|it| self.add_keys(it));
        match action {
            Action::Unify {
                left,
                right,
                is_assignment,
            } if !is_assignment || self.covers(right) => {
                let mut count = usize::MAX;
                while count != self.added.len() {
                    count = self.added.len();
                    self.add_unified(left, right);
                }
            }
            Action::Call {
                arguments,
                result: Some(result),
                ..
            } if arguments.iter().all(|it| self.covers(it)) => self.add_pattern(result),
            _ => {}
        }
    }
}

/// A step that has no place yet.
struct Waiting {
    step: Step,
    own: Slots,
    /// The variables of its `with`. They must be bound before it.
    replacing: Slots,
    /// The variables that its nested bodies use, and that other steps of its body must bind.
    captured: Slots,
}

impl Ordering<'_> {
    /// The variables that a step would bind now, or else those that it waits for.
    fn outputs(&self, waiting: &Waiting) -> Result<Slots, Slots> {
        let mut outputs = Outputs {
            before: &self.bound,
            added: Slots::new(),
        };
        if !waiting.step.is_negated {
            outputs.add_action(&waiting.step.action);
        }
        let own = waiting.own.iter().filter(|slot| !outputs.has(**slot));
        let earlier = waiting.captured.union(&waiting.replacing);
        let earlier = earlier.filter(|slot| !self.bound.contains(slot));
        let missing: Slots = own.chain(earlier).copied().collect();
        match missing.is_empty() {
            true => Ok(outputs.added),
            false => Err(missing),
        }
    }

    fn unsafe_variable(&self, line: u32, slot: Slot) -> Fault {
        let name = &self.variables[slot];
        Fault::new(
            line,
            format!("the variable {name} is unsafe: nothing binds it"),
        )
    }

    /// Orders a body. The variables `given` are bound at its start, and `head` must be at its end.
    fn body(
        &mut self,
        body: &mut Body,
        given: &[Slot],
        head: &Slots,
        line: u32,
    ) -> Result<(), Fault> {
        let mut added = given.to_vec();
        self.bound.extend(given);
        let all: Slots = body.steps.iter().flat_map(own_slots).collect();
        let mut unbound = all.difference(&self.bound).filter(|_| body.is_closed);
        if let Some(slot) = unbound.find(|slot| !self.variables[**slot].is_empty()) {
            return Err(self.unsafe_variable(line, *slot));
        }
        let mut rest = Vec::from_iter(body.steps.drain(..).map(|step| {
            let mut captured = Slots::new();
            add_nested_slots(&step, &mut captured);
            captured.retain(|slot| all.contains(slot) && !self.bound.contains(slot));
            Waiting {
                own: own_slots(&step),
                replacing: slots_of(step.with.iter().filter_map(Replacement::term)),
                captured,
                step,
            }
        }));
        while !rest.is_empty() {
            let count = rest.len();
            for waiting in std::mem::take(&mut rest) {
                let Ok(outputs) = self.outputs(&waiting) else {
                    self.check_can_wait(&waiting)?;
                    rest.push(waiting);
                    continue;
                };
                self.place(waiting.step, &mut body.steps)?;
                self.bound.extend(&outputs);
                added.extend(outputs);
            }
            if rest.len() == count {
                return Err(self.blame(&rest));
            }
        }
        if let Some(slot) = head.difference(&self.bound).next() {
            return Err(self.unsafe_variable(line, *slot));
        }
        for slot in added {
            self.bound.remove(&slot);
        }
        Ok(())
    }

    /// OPA runs a step as soon as the variables of its nested bodies are bound, and then fails if
    /// others are not.
    fn check_can_wait(&self, waiting: &Waiting) -> Result<(), Fault> {
        if waiting.captured.is_empty() || !waiting.captured.is_subset(&self.bound) {
            return Ok(());
        }
        let reason = "a statement with a nested body must follow those that bind its variables";
        Err(Fault::new(waiting.step.line, reason))
    }

    /// Names the first variable of the module's author that a step waits for.
    fn blame(&self, rest: &[Waiting]) -> Fault {
        let named = rest.iter().find_map(|waiting| {
            let mut missing = self.outputs(waiting).err()?.into_iter();
            let slot = missing.find(|slot| !self.variables[*slot].is_empty())?;
            Some(self.unsafe_variable(waiting.step.line, slot))
        });
        named.unwrap_or_else(|| Fault::new(rest[0].step.line, "the statement is unsafe"))
    }

    /// Adds a step to a body, after the steps that evaluate its references and comprehensions.
    fn place(&mut self, mut step: Step, steps: &mut Vec<Step>) -> Result<(), Fault> {
        let line = step.line;
        let no_head = Slots::new();
        step.action = comparison_as_unification(step.action);
        let mut earlier = Vec::new();
        match &mut step.action {
            Action::Test(term) => self.extract_from(term, line, &mut earlier)?,
            Action::Unify { left, right, .. } => {
                self.extract_from(left, line, &mut earlier)?;
                self.extract_from(right, line, &mut earlier)?;
            }
            Action::Call {
                arguments, result, ..
            } => {
                for term in arguments.iter_mut().chain(result) {
                    self.extract(term, line, &mut earlier)?;
                }
            }
            Action::Every {
                key, value, body, ..
            } => self.body(body, &[*key, *value], &no_head, line)?,
            Action::Not(body) => self.body(body, &[], &no_head, line)?,
            Action::And(bodies) | Action::Or(bodies) => {
                for body in bodies {
                    self.body(body, &[], &no_head, line)?;
                }
            }
            Action::Collect(..) => {}
        }
        steps.extend(earlier.into_iter().map(|action| Step {
            line,
            action,
            with: step.with.clone(),
            is_negated: false,
        }));
        steps.push(step);
        Ok(())
    }

    /// Makes a term plain, except that it stays a reference if it is one.
    fn extract_from(
        &mut self,
        term: &mut Term,
        line: u32,
        earlier: &mut Vec<Action>,
    ) -> Result<(), Fault> {
        if matches!(term, Term::Comprehension(_)) {
            return self.extract(term, line, earlier);
        }
        let mut parts = term.parts_mut().into_iter();
        parts.try_for_each(|part| self.extract(part, line, earlier))
    }

    /// Makes a term plain.
    fn extract(
        &mut self,
        term: &mut Term,
        line: u32,
        earlier: &mut Vec<Action>,
    ) -> Result<(), Fault> {
        if let Term::Comprehension(comprehension) = term {
            let head = head_slots(comprehension);
            self.body(&mut comprehension.body, &[], &head, line)?;
        } else {
            self.extract_from(term, line, earlier)?;
        }
        if matches!(term, Term::Reference(..) | Term::Comprehension(_)) {
            let slot = self.variables.len();
            self.variables.push(String::new());
            earlier.push(match std::mem::replace(term, Term::Variable(slot)) {
                Term::Comprehension(comprehension) => Action::Collect(slot, comprehension),
                reference => Action::bind(slot, reference),
            });
        }
        Ok(())
    }
}

/// A statement `a == b` is evaluated as `a = b`, so its references stay within a negation.
fn comparison_as_unification(action: Action) -> Action {
    match action {
        Action::Call {
            function,
            mut arguments,
            result: None,
        } if function.name() == "equal" => Action::Unify {
            left: arguments.remove(0),
            right: arguments.remove(0),
            is_assignment: false,
        },
        other => other,
    }
}
