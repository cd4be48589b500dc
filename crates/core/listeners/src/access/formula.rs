//! Boolean formulas over facts, and a bounded search for a call that only one of two allows.
//!
//! Equal parts are one node, so the rules that a change has left alone cost one step each.

use super::fact::Fact;
use std::{collections::HashMap, ops::Not};

/// The steps for all proofs about one change of a listener.
const STEPS: usize = 2_000_000;
/// The most nested case distinctions.
const MAX_DEPTH: usize = 32;

pub struct Budget(usize);

impl Default for Budget {
    fn default() -> Budget {
        Budget(STEPS)
    }
}

impl Budget {
    /// Returns whether any steps are left.
    pub fn spend(&mut self, steps: usize) -> bool {
        self.0 = self.0.saturating_sub(steps);
        self.0 > 0
    }
}

/// A node or its negation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Term {
    pub node: usize,
    pub holds: bool,
}

impl Not for Term {
    type Output = Term;

    fn not(self) -> Term {
        Term {
            holds: !self.holds,
            ..self
        }
    }
}

#[derive(Clone, PartialEq, Eq, Hash)]
pub enum Node {
    Fact(Fact),
    /// Its terms are sorted.
    All(Vec<Term>),
}

#[derive(Default)]
pub struct Formula {
    nodes: Vec<Node>,
    indexes: HashMap<Node, usize>,
}

impl Formula {
    /// A node comes after those that it refers to.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    fn term(&mut self, node: Node) -> Term {
        let node = *self.indexes.entry(node).or_insert_with_key(|node| {
            self.nodes.push(node.clone());
            self.nodes.len() - 1
        });
        Term { node, holds: true }
    }

    pub fn fact(&mut self, fact: Fact) -> Term {
        self.term(Node::Fact(fact))
    }

    pub fn constant(&mut self, holds: bool) -> Term {
        Term {
            holds,
            ..self.all(Vec::new())
        }
    }

    fn conjuncts(&self, term: Term) -> Vec<Term> {
        match &self.nodes[term.node] {
            Node::All(terms) if term.holds => terms.clone(),
            _ => vec![term],
        }
    }

    pub fn all(&mut self, terms: Vec<Term>) -> Term {
        let mut terms = Vec::from_iter(terms.into_iter().flat_map(|term| self.conjuncts(term)));
        terms.sort_unstable();
        terms.dedup();
        match terms[..] {
            [one] => one,
            _ => self.term(Node::All(terms)),
        }
    }

    pub fn any(&mut self, terms: Vec<Term>) -> Term {
        !self.all(terms.into_iter().map(Not::not).collect())
    }

    /// It is true only if `new` holds wherever `old` does.
    pub fn implies(&self, old: Term, new: Term, budget: &mut Budget) -> bool {
        let known = self.conjuncts(old);
        let mut search = Search {
            nodes: &self.nodes,
            budget,
            values: vec![None; self.nodes.len()],
            assumed: Vec::new(),
            true_facts: Vec::new(),
            false_facts: Vec::new(),
            choices: Vec::new(),
        };
        let mut required = self.conjuncts(new).into_iter();
        required.all(|term| known.binary_search(&term).is_ok() || search.refutes(&[!term, old], 0))
    }
}

/// What is assumed about a call so far.
struct Search<'a> {
    nodes: &'a [Node],
    budget: &'a mut Budget,
    /// They are indexed like the nodes.
    values: Vec<Option<bool>>,
    assumed: Vec<Term>,
    true_facts: Vec<&'a Fact>,
    false_facts: Vec<&'a Fact>,
    /// At least one term of each list is false.
    choices: Vec<&'a [Term]>,
}

impl Search<'_> {
    fn value(&self, term: Term) -> Option<bool> {
        self.values[term.node].map(|value| value == term.holds)
    }

    /// Whether no call can also meet these terms. It leaves the assumptions as they were.
    fn refutes(&mut self, terms: &[Term], depth: usize) -> bool {
        let before = self.assumed.len();
        let is_refuted = terms.iter().any(|term| self.contradicts(*term))
            || (depth < MAX_DEPTH && self.refutes_choices(depth));
        for term in self.assumed.drain(before..) {
            self.values[term.node] = None;
            match (&self.nodes[term.node], term.holds) {
                (Node::Fact(_), true) => _ = self.true_facts.pop(),
                (Node::Fact(_), false) => _ = self.false_facts.pop(),
                (Node::All(_), true) => {}
                (Node::All(_), false) => _ = self.choices.pop(),
            }
        }
        is_refuted
    }

    /// Assumes a term with all that follows without a choice, and returns whether that is
    /// impossible.
    fn contradicts(&mut self, term: Term) -> bool {
        let mut open = vec![term];
        while let Some(term) = open.pop().filter(|_| self.budget.spend(1)) {
            match self.value(term) {
                Some(true) => continue,
                Some(false) => return true,
                None => self.values[term.node] = Some(term.holds),
            }
            self.assumed.push(term);
            match &self.nodes[term.node] {
                Node::All(terms) if term.holds => open.extend(terms),
                Node::All(terms) => self.choices.push(terms),
                Node::Fact(fact) => {
                    let is_impossible = self.excludes(fact, term.holds);
                    if term.holds {
                        self.true_facts.push(fact);
                    } else {
                        self.false_facts.push(fact);
                    }
                    if is_impossible {
                        return true;
                    }
                }
            }
        }
        false
    }

    fn excludes(&mut self, fact: &Fact, holds: bool) -> bool {
        self.budget.spend(self.true_facts.len());
        let mut known = self.true_facts.iter();
        if known.any(|known| known.decides(fact) == Some(!holds)) {
            return true;
        }
        let decides = |facts: &[&Fact], value| facts.iter().any(|f| fact.decides(f) == Some(value));
        holds
            && self.budget.spend(self.false_facts.len())
            && (decides(&self.true_facts, false) || decides(&self.false_facts, true))
    }

    /// Makes the choices that have one option left, and then tries each option of the newest other
    /// one. That is a rule of the old formula, as long as it has any left.
    fn refutes_choices(&mut self, depth: usize) -> bool {
        loop {
            let before = self.assumed.len();
            let mut newest = None;
            for terms in self.choices.clone() {
                if !self.budget.spend(terms.len()) {
                    return false;
                }
                if terms.iter().any(|term| self.value(*term) == Some(false)) {
                    continue;
                }
                let open = terms.iter().filter(|term| self.value(**term).is_none());
                let options: Vec<Term> = open.map(|term| !*term).collect();
                match options[..] {
                    [] => return true,
                    [only] if self.contradicts(only) => return true,
                    [_] => {}
                    _ => newest = Some(options),
                }
            }
            if self.assumed.len() == before {
                let refutes = |option: Term| self.refutes(&[option], depth + 1);
                return newest.is_some_and(|options| options.into_iter().all(refutes));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::fact::{Comparison, Subject},
        *,
    };
    use proptest::prelude::*;

    #[derive(Clone, Debug)]
    enum Rule {
        Text(usize, String),
        Not(Box<Rule>),
        All(Vec<Rule>),
    }

    impl Rule {
        fn term(&self, formula: &mut Formula) -> Term {
            use Comparison::{Contains, Exact, Prefix, Suffix};
            match self {
                Rule::Text(how, text) => {
                    let comparison = [Exact, Prefix, Suffix, Contains][*how];
                    formula.fact(Fact::Text(Subject::ServerName, comparison, text.clone()))
                }
                Rule::Not(rule) => !rule.term(formula),
                Rule::All(rules) => {
                    let terms = rules.iter().map(|rule| rule.term(formula)).collect();
                    formula.all(terms)
                }
            }
        }

        fn allows(&self, name: &str) -> bool {
            match self {
                Rule::Text(0, text) => name == text,
                Rule::Text(1, text) => name.starts_with(text),
                Rule::Text(2, text) => name.ends_with(text),
                Rule::Text(_, text) => name.contains(text),
                Rule::Not(rule) => !rule.allows(name),
                Rule::All(rules) => rules.iter().all(|rule| rule.allows(name)),
            }
        }
    }

    fn rule() -> impl Strategy<Value = Rule> {
        let text = proptest::sample::select(&["a", "b", "aa", "ab", "ba", "bb"][..]);
        let leaf = (0..4_usize, text).prop_map(|(how, text)| Rule::Text(how, text.to_owned()));
        leaf.prop_recursive(5, 24, 3, |inner| {
            prop_oneof![
                inner.clone().prop_map(|rule| Rule::Not(Box::new(rule))),
                proptest::collection::vec(inner, 0..4).prop_map(Rule::All),
            ]
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]
        #[test]
        fn a_proof_has_no_counterexample(old in rule(), new in rule(), steps in 0..200_usize) {
            let mut formula = Formula::default();
            let before = old.term(&mut formula);
            let after = new.term(&mut formula);
            if formula.implies(before, after, &mut Budget(steps)) {
                for number in 1..64 {
                    let name = format!("{number:b}")[1..].replace('0', "a").replace('1', "b");
                    prop_assert!(!old.allows(&name) || new.allows(&name), "{name:?} is denied");
                }
            }
            let wider = formula.any(vec![before, after]);
            prop_assert!(formula.implies(before, wider, &mut Budget::default()));
        }
    }
}
