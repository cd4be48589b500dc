//! Computes the value of a rule or a function from all its definitions.

use super::{
    super::{
        plan::{Branch, Rule},
        tree::{Kind, Node, NodeId},
    },
    Evaluation, Fault, Flow, Frame,
};
use crate::evaluator::value::Value;
use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
};

/// The values of one rule so far.
pub(super) type Results = BTreeMap<Given, Option<Value>>;

/// The arguments or the keys that a rule was asked for.
#[derive(Default, PartialEq, Eq)]
pub(super) struct Given(Vec<Value>);

impl Ord for Given {
    /// Equality is tested first, because it takes no time for a shared value such as `input`.
    fn cmp(&self, other: &Given) -> Ordering {
        match self
            .0
            .iter()
            .zip(&other.0)
            .find(|(own, other)| own != other)
        {
            Some((own, other)) => own.cmp(other),
            None => self.0.len().cmp(&other.0.len()),
        }
    }
}

impl PartialOrd for Given {
    fn partial_cmp(&self, other: &Given) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// The value of a set, or of an object with variable keys, while its rules add to it.
enum Partial {
    Value(Value),
    Set(BTreeSet<Value>),
    Object(BTreeMap<Value, Partial>),
}

impl Partial {
    /// Puts a value at a path, or into the set there. It fails if something else is in its way.
    fn add(&mut self, path: Vec<Value>, value: Value, is_member: bool) -> bool {
        let mut place = self;
        let mut keys = path.into_iter().peekable();
        while let Some(key) = keys.next() {
            let Partial::Object(fields) = place else {
                return false;
            };
            place = fields.entry(key).or_insert_with(|| match keys.peek() {
                Some(_) => Partial::Object(BTreeMap::new()),
                None if is_member => Partial::Set(BTreeSet::new()),
                None => Partial::Value(value.clone()),
            });
        }
        if is_member && let Partial::Value(Value::Set(members)) = place {
            *place = Partial::Set(BTreeSet::clone(members));
        }
        match place {
            Partial::Set(members) if is_member => {
                members.insert(value);
                true
            }
            _ => !is_member && place.value() == value,
        }
    }

    fn value(&self) -> Value {
        match self {
            Partial::Value(value) => value.clone(),
            Partial::Set(members) => members.clone().into(),
            Partial::Object(fields) => {
                let fields = fields.iter().map(|(key, part)| (key.clone(), part.value()));
                BTreeMap::from_iter(fields).into()
            }
        }
    }
}

impl Evaluation<'_> {
    /// The value of a node with rules. `given` has the arguments of a function. For a set or an
    /// object it has the keys that will be looked up, and the value may lack all others.
    pub(super) fn rule_value(&self, id: NodeId, given: Vec<Value>) -> Result<Option<Value>, Fault> {
        let node = &self.tree.nodes[id];
        let given = Given(given);
        let is_partial = matches!(node.kind, Kind::Set | Kind::Object { .. });
        if let Some(results) = self.cache.borrow().get(&id) {
            let whole = results.get(&Given::default()).filter(|_| is_partial);
            if let Some(known) = whole.or_else(|| results.get(&given)) {
                return Ok(known.clone());
            }
        }
        let value = match is_partial {
            true => Some(self.partial_value(node, &given.0)?),
            false => self.single_value(node, &given.0)?,
        };
        let mut cache = self.cache.borrow_mut();
        cache.entry(id).or_default().insert(given, value.clone());
        Ok(value)
    }

    /// The branches of a rule that its guards do not rule out.
    fn candidates<'r>(&self, rule: &'r Rule, arguments: &[Value]) -> Vec<&'r Branch> {
        let can_hold = |branch: &&Branch| {
            let mut guards = branch.guards.iter();
            // A guard may stand for a built-in that `with` has replaced.
            !self.substitutes.is_empty()
                || guards.all(|it| it.holds(self.input.as_ref(), arguments))
        };
        rule.branches.iter().filter(can_hold).collect()
    }

    fn single_value(&self, node: &Node, arguments: &[Value]) -> Result<Option<Value>, Fault> {
        let rules = node.rules.iter();
        let rules = Vec::from_iter(rules.map(|rule| (rule, self.candidates(rule, arguments))));
        let branches = rules.iter().flat_map(|(_, branches)| branches);
        let mut constants = branches.map(|branch| branch.value.constant());
        // If all have the same constant value, the first solution decides.
        let flow = match constants.next() {
            Some(first @ Some(_)) if constants.all(|other| other == first) => Flow::Enough,
            _ => Flow::More,
        };
        let mut result = None;
        for (rule, branches) in &rules {
            for branch in branches {
                if self.apply(rule, branch, arguments, flow, &mut result)? {
                    break;
                }
            }
            if result.is_some() && flow == Flow::Enough {
                break;
            }
        }
        if let Some(rule) = node.default.as_ref().filter(|_| result.is_none()) {
            self.apply(rule, &rule.branches[0], arguments, flow, &mut result)?;
        }
        Ok(result)
    }

    /// Whether a branch has a solution. Each must agree with the `result` so far.
    fn apply(
        &self,
        rule: &Rule,
        branch: &Branch,
        arguments: &[Value],
        flow: Flow,
        result: &mut Option<Value>,
    ) -> Result<bool, Fault> {
        let mut frame = Frame::new(rule.module, branch.variables.len());
        let mut parameters = branch.parameters.iter().zip(arguments);
        if !parameters.all(|(parameter, argument)| frame.matches(parameter, argument)) {
            return Ok(false);
        }
        let mut is_solved = false;
        self.solve(&branch.body.steps, &mut frame, &mut |frame| {
            let value = frame.value(&branch.value);
            if result.is_some() && *result != value {
                let reason = "the rule has two different values";
                return Err(Fault::new(branch.line, reason).in_module(rule.module));
            }
            *result = value;
            is_solved = true;
            Ok(flow)
        })?;
        Ok(is_solved)
    }

    fn partial_value(&self, node: &Node, wanted: &[Value]) -> Result<Value, Fault> {
        let mut partial = match node.kind {
            Kind::Set => Partial::Set(BTreeSet::new()),
            _ => Partial::Object(BTreeMap::new()),
        };
        let mut open = vec![(node, Vec::new())];
        while let Some((node, path)) = open.pop() {
            for rule in &node.rules {
                for branch in self.candidates(rule, &[]) {
                    self.contribute(rule, branch, &path, wanted, &mut partial)?;
                }
            }
            for (key, child) in node.children.iter().rev() {
                if wanted.get(path.len()).is_none_or(|wanted| wanted == key) {
                    let path = [&path[..], std::slice::from_ref(key)].concat();
                    open.push((&self.tree.nodes[*child], path));
                }
            }
        }
        Ok(partial.value())
    }

    /// Adds the solutions of a branch at `path`, as far as they have the `wanted` keys.
    fn contribute(
        &self,
        rule: &Rule,
        branch: &Branch,
        path: &[Value],
        wanted: &[Value],
        partial: &mut Partial,
    ) -> Result<(), Fault> {
        let mut frame = Frame::new(rule.module, branch.variables.len());
        let member = rule.is_set.then_some(&branch.value);
        let head = branch.keys.iter().chain(member);
        let mut known = head.zip(wanted.iter().skip(path.len()));
        if !known.all(|(term, key)| !term.is_pattern() || frame.matches(term, key)) {
            return Ok(());
        }
        self.solve(&branch.body.steps, &mut frame, &mut |frame| {
            let keys = frame.values(&branch.keys);
            let Some((keys, value)) = keys.zip(frame.value(&branch.value)) else {
                return Ok(Flow::More);
            };
            match partial.add([path, &keys].concat(), value, rule.is_set) {
                true => Ok(Flow::More),
                false => Err(rule.fault("the rule has two different values for one key")),
            }
        })?;
        Ok(())
    }
}
