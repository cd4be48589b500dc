//! Follows references through values, and through the packages and rules of `data`.

use super::{
    super::{
        plan::{Root, Term},
        tree::{Kind, NodeId, ROOT},
        values,
    },
    Evaluation, Fault, Flow, Found, Frame, Search,
};
use crate::evaluator::value::Value;
use std::collections::BTreeMap;

/// Finds the values at a path. A key with an unbound variable iterates.
fn follow(mut value: &Value, path: &[Term], frame: &mut Frame, found: Found<'_>) -> Search {
    for (at, term) in path.iter().enumerate() {
        let Some(key) = frame.value(term) else {
            let mark = frame.mark();
            for (key, child) in values::entries(value) {
                if frame.matches(term, &key)
                    && follow(child, &path[at + 1..], frame, found)? == Flow::Enough
                {
                    return Ok(Flow::Enough);
                }
                frame.undo(mark);
            }
            return Ok(Flow::More);
        };
        match value.get(&key) {
            Some(child) => value = child,
            None => return Ok(Flow::More),
        }
    }
    found(frame, value)
}

fn follow_any(value: Option<&Value>, path: &[Term], frame: &mut Frame, found: Found<'_>) -> Search {
    value.map_or(Ok(Flow::More), |value| follow(value, path, frame, found))
}

impl Evaluation<'_> {
    /// The value at a path in `data`.
    pub fn document(&self, path: &[Value]) -> Result<Option<Value>, Fault> {
        let path = path.iter().cloned().map(Term::Constant).collect();
        let mut document = None;
        let reference = Term::Reference(Root::Data, path);
        self.each_value(&reference, &mut Frame::new(0, 0), &mut |_, value| {
            document = Some(value.clone());
            Ok(Flow::Enough)
        })?;
        Ok(document)
    }

    pub(super) fn each_value(&self, term: &Term, frame: &mut Frame, found: Found<'_>) -> Search {
        match term {
            Term::Reference(Root::Data, path) => {
                self.follow_data(Some(ROOT), Some(&self.data), path, frame, found)
            }
            Term::Reference(Root::Input, path) => {
                follow_any(self.input.as_ref(), path, frame, found)
            }
            Term::Reference(Root::Variable(slot), path) => {
                follow_any(frame.get(*slot).cloned().as_ref(), path, frame, found)
            }
            _ => follow_any(frame.value(term).as_ref(), &[], frame, found),
        }
    }

    /// Follows a path from a place in `data`, which may have both a node and a `stored` value.
    fn follow_data(
        &self,
        node: Option<NodeId>,
        stored: Option<&Value>,
        path: &[Term],
        frame: &mut Frame,
        found: Found<'_>,
    ) -> Search {
        let Some(id) = node.filter(|node| !self.replaced.contains(node)) else {
            return follow_any(stored, path, frame, found);
        };
        let node = &self.tree.nodes[id];
        let value = match (node.kind, path.split_first()) {
            (Kind::Function { .. }, _) => None,
            (Kind::Complete, _) => self.rule_value(id, Vec::new())?,
            (Kind::Set | Kind::Object { .. }, _) => {
                let keys = path.iter().map_while(|key| frame.value(key));
                self.rule_value(id, keys.collect())?
            }
            (Kind::Package, None) => Some(self.package_value(id, stored)?),
            (Kind::Package, Some((term, rest))) => {
                let keys = frame.value(term).map(|key| vec![key]);
                let mark = frame.mark();
                for key in keys.unwrap_or_else(|| self.keys(id, stored)) {
                    let child = self.tree.child(id, &key);
                    let stored = stored.and_then(|stored| stored.get(&key));
                    if frame.matches(term, &key)
                        && self.follow_data(child, stored, rest, frame, found)? == Flow::Enough
                    {
                        return Ok(Flow::Enough);
                    }
                    frame.undo(mark);
                }
                None
            }
        };
        follow_any(value.as_ref(), path, frame, found)
    }

    /// The keys of a package: first those that are stored, and then those of its rules.
    fn keys(&self, node: NodeId, stored: Option<&Value>) -> Vec<Value> {
        let stored_keys = stored.into_iter().flat_map(values::entries);
        let is_new = |key: &&Value| stored.and_then(|it| it.get(key)).is_none();
        let defined = self.tree.nodes[node].children.keys().filter(is_new);
        let stored_keys = stored_keys.map(|(key, _)| key);
        stored_keys.chain(defined.cloned()).collect()
    }

    fn package_value(&self, node: NodeId, stored: Option<&Value>) -> Result<Value, Fault> {
        let mut fields = BTreeMap::new();
        for (key, child) in &self.tree.nodes[node].children {
            // OPA leaves `data.system` out of `data`.
            if node == ROOT && *key == Value::from("system") {
                continue;
            }
            let stored = stored.and_then(|stored| stored.get(key));
            let mut add = |_: &mut Frame, value: &Value| {
                fields.insert(key.clone(), value.clone());
                Ok(Flow::Enough)
            };
            self.follow_data(Some(*child), stored, &[], &mut Frame::new(0, 0), &mut add)?;
        }
        Ok(match stored {
            Some(stored) => values::merge(stored, &fields.into()),
            None => fields.into(),
        })
    }
}
