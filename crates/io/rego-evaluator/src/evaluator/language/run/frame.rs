//! The variables of one evaluation of a rule.

use super::super::{
    plan::{Slot, Term},
    values,
};
use crate::evaluator::value::Value;
use std::collections::BTreeMap;

pub(super) struct Frame {
    values: Vec<Option<Value>>,
    /// The bound variables, in the order of their binding.
    trail: Vec<Slot>,
    /// The module of the rule, for errors.
    pub module: usize,
}

impl Frame {
    pub fn new(module: usize, variables: usize) -> Frame {
        Frame {
            values: vec![None; variables],
            trail: Vec::new(),
            module,
        }
    }

    pub fn get(&self, slot: Slot) -> Option<&Value> {
        self.values[slot].as_ref()
    }

    /// The state that [`Frame::undo`] returns to.
    pub fn mark(&self) -> usize {
        self.trail.len()
    }

    pub fn undo(&mut self, mark: usize) {
        for slot in self.trail.drain(mark..) {
            self.values[slot] = None;
        }
    }

    /// Binds a variable, or compares it if it is bound.
    pub fn bind(&mut self, slot: Slot, value: &Value) -> bool {
        if let Some(known) = self.get(slot) {
            return known == value;
        }
        self.values[slot] = Some(value.clone());
        self.trail.push(slot);
        true
    }

    pub fn is_bound(&self, term: &Term) -> bool {
        match term {
            Term::Constant(_) => true,
            Term::Variable(slot) => self.get(*slot).is_some(),
            _ => term.parts().into_iter().all(|part| self.is_bound(part)),
        }
    }

    /// The value of a plain term. It is `None` if a variable is not bound.
    pub fn value(&self, term: &Term) -> Option<Value> {
        Some(match term {
            Term::Constant(value) => value.clone(),
            Term::Variable(slot) => self.get(*slot)?.clone(),
            Term::Array(items) => self.values(items)?.into(),
            Term::Set(items) => values::set(self.values(items)?),
            Term::Object(fields) => fields
                .iter()
                .map(|(key, value)| Some((self.value(key)?, self.value(value)?)))
                .collect::<Option<BTreeMap<_, _>>>()?
                .into(),
            Term::Reference(..) | Term::Comprehension(_) => return None,
        })
    }

    pub fn values(&self, terms: &[Term]) -> Option<Vec<Value>> {
        terms.iter().map(|term| self.value(term)).collect()
    }

    /// Binds the variables of a plain term so that it has this value, if that is possible.
    pub fn matches(&mut self, term: &Term, value: &Value) -> bool {
        match (term, value) {
            (Term::Constant(constant), _) => constant == value,
            (Term::Variable(slot), _) => self.bind(*slot, value),
            (Term::Array(terms), Value::Array(items)) => {
                let mut pairs = terms.iter().zip(items.iter());
                terms.len() == items.len() && pairs.all(|(term, item)| self.matches(term, item))
            }
            (Term::Object(terms), Value::Object(fields)) if !self.is_bound(term) => {
                terms.len() == fields.len()
                    && terms.iter().all(|(key, term)| {
                        let field = self.value(key).and_then(|key| fields.get(&key));
                        field.is_some_and(|field| self.matches(term, field))
                    })
            }
            _ => self.value(term).is_some_and(|own| own == *value),
        }
    }

    /// Makes two plain terms equal, if that is possible. Both may have unbound variables, as in
    /// `[a, b] = [b, 1]`.
    pub fn unify(&mut self, left: &Term, right: &Term) -> bool {
        if let Some(value) = self.value(right) {
            return self.matches(left, &value);
        }
        let mut open = vec![(left, right)];
        while !open.is_empty() {
            let mut has_advanced = false;
            for (left, right) in std::mem::take(&mut open) {
                let known = self.value(right).map(|value| (left, value));
                if let Some((term, value)) = known.or_else(|| Some((right, self.value(left)?))) {
                    if !self.matches(term, &value) {
                        return false;
                    }
                    has_advanced = true;
                } else if let Some(pairs) = left.pairs(right) {
                    open.extend(pairs);
                    has_advanced = true;
                } else {
                    open.push((left, right));
                }
            }
            if !has_advanced {
                return false;
            }
        }
        true
    }
}
