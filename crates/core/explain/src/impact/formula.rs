//! The RBAC filters of a filter chain as one boolean formula.
//!
//! With a client's names filled in, what is left of the formula is the set of requests that the
//! client may send. Equal formulas allow the same requests, whatever the policies are called and in
//! whichever order they come.

pub(super) use crate::reader::CallInput as Input;

use crate::{
    matchers::Holds,
    name_index::{NameIndex, RequiredItems, items_for_any},
    reader::{CallCondition, ChainView, RbacAction, RbacRules, TextComparison},
};
use std::{cell::OnceCell, collections::BTreeSet, fmt::Debug};

/// A list of matchers whose action changes more often than this is not read. Only a patch can write
/// one.
const MAX_RUNS: usize = 64;

/// A comparison of an input with a text.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Test {
    pub(super) input: Input,
    comparison: TextComparison,
    pub(super) text: String,
}

impl Test {
    pub(super) fn holds_for(&self, value: &str) -> Holds {
        self.comparison.holds(&self.text, value)
    }

    pub(super) fn is_about_names(&self) -> bool {
        matches!(self.input, Input::Name | Input::Names)
    }

    /// It is false for a client that lacks this [item](crate::name_index).
    pub(super) fn required_item(&self) -> Option<&str> {
        let item = self.comparison.required_item(&self.text);
        item.filter(|_| self.is_about_names())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Formula {
    Known(bool),
    Test(Test),
    Not(Box<Formula>),
    /// All of the parts if the flag is set, and otherwise any of them.
    Joined(bool, BTreeSet<Formula>),
}

fn join(is_all: bool, parts: impl IntoIterator<Item = Formula>) -> Formula {
    let mut rest = BTreeSet::new();
    for part in parts {
        match part {
            Formula::Known(holds) if holds == is_all => {}
            Formula::Known(_) => return part,
            Formula::Joined(same, inner) if same == is_all => rest.extend(inner),
            _ => drop(rest.insert(part)),
        }
    }
    if rest.len() > 1 {
        Formula::Joined(is_all, rest)
    } else {
        rest.pop_first().unwrap_or(Formula::Known(is_all))
    }
}

fn not(formula: Formula) -> Formula {
    match formula {
        Formula::Known(holds) => Formula::Known(!holds),
        Formula::Not(inner) => *inner,
        Formula::Joined(is_all, parts) => join(!is_all, parts.into_iter().map(not)),
        test => Formula::Not(Box::new(test)),
    }
}

impl Formula {
    /// When a request passes all RBAC filters of a chain.
    pub(super) fn of(chain: &ChainView) -> Formula {
        join(true, chain.rbac_rules().map(of_rules))
    }

    /// What is left when the results of some tests are known.
    pub(super) fn given(&self, known: &dyn Fn(&Test) -> Holds) -> Formula {
        match self {
            Formula::Known(_) => self.clone(),
            Formula::Test(test) => known(test).map_or_else(|| self.clone(), Formula::Known),
            Formula::Not(inner) => not(inner.given(known)),
            Formula::Joined(is_all, parts) => {
                join(*is_all, parts.iter().map(|part| part.given(known)))
            }
        }
    }

    /// The formula comes to `usual` for a client that has none of these items.
    fn required_items(&self, usual: bool) -> RequiredItems<'_> {
        match self {
            Formula::Known(holds) => (*holds == usual).then(Vec::new),
            Formula::Test(_) if usual => None,
            Formula::Test(test) => Some(vec![test.required_item()?]),
            Formula::Not(inner) => inner.required_items(!usual),
            Formula::Joined(is_all, parts) if *is_all == usual => {
                items_for_any(parts.iter().map(|part| part.required_items(usual)))
            }
            Formula::Joined(_, parts) => parts.iter().find_map(|it| it.required_items(usual)),
        }
    }

    /// Calls `visit` with each test alone, and with the tests that stand side by side.
    pub(super) fn visit(&self, visit: &mut dyn FnMut(&[&Test])) {
        match self {
            Formula::Known(_) => {}
            Formula::Test(test) => visit(&[test]),
            Formula::Not(inner) => inner.visit(visit),
            Formula::Joined(is_all, parts) => {
                // A conjunction that is negated has become a disjunction of negations.
                let together = parts.iter().filter_map(|part| match (part, is_all) {
                    (Formula::Test(test), true) => Some(test),
                    (Formula::Not(inner), false) => {
                        if let Formula::Test(test) = &**inner {
                            Some(test)
                        } else {
                            None
                        }
                    }
                    _ => None,
                });
                visit(&together.collect::<Vec<_>>());
                parts.iter().for_each(|part| part.visit(visit));
            }
        }
    }
}

/// A formula that is asked about many clients. Each costs only the parts that name it.
pub(super) struct IndexedFormula<'f> {
    formula: &'f Formula,
    /// Those of a joined formula, once it has been asked.
    parts: OnceCell<(NameIndex, Vec<IndexedFormula<'f>>)>,
}

impl<'f> IndexedFormula<'f> {
    pub(super) fn new(formula: &'f Formula) -> Self {
        IndexedFormula {
            formula,
            parts: OnceCell::new(),
        }
    }

    /// [`Formula::given`], where `known` has the results for a client with these names.
    pub(super) fn given(&self, names: &[String], known: &dyn Fn(&Test) -> Holds) -> Formula {
        let Formula::Joined(is_all, parts) = self.formula else {
            return self.formula.given(known);
        };

        let (index, parts) = self.parts.get_or_init(|| {
            let items = parts.iter().map(|part| part.required_items(*is_all));
            (NameIndex::new(items), parts.iter().map(Self::new).collect())
        });
        let candidates = index.candidates(names).into_iter();
        join(*is_all, candidates.map(|at| parts[at].given(names, known)))
    }
}

/// A test whose result is never known, and that equals only the test of an equal condition.
fn opaque(condition: &dyn Debug) -> Formula {
    Formula::Test(Test {
        input: Input::Other,
        comparison: TextComparison::Unknown,
        text: format!("{condition:?}"),
    })
}

fn of_condition(condition: &CallCondition) -> Formula {
    match condition {
        CallCondition::All(parts) => join(true, parts.iter().map(of_condition)),
        CallCondition::Any(parts, _) => join(false, parts.iter().map(of_condition)),
        CallCondition::Not(inner) => not(of_condition(inner)),
        CallCondition::Text(input, matcher)
            if !matcher.ignores_case && matcher.comparison != TextComparison::Unknown =>
        {
            Formula::Test(Test {
                input: input.clone(),
                comparison: matcher.comparison,
                text: matcher.text.clone(),
            })
        }
        _ => opaque(condition),
    }
}

fn allows(action: &RbacAction) -> bool {
    matches!(action, RbacAction::Allow(_))
}

fn of_rules(rules: &RbacRules) -> Formula {
    let runs = Vec::from_iter(rules.entries.chunk_by(|a, b| allows(&a.1) == allows(&b.1)));
    let is_nested = rules
        .actions()
        .any(|it| matches!(it, RbacAction::Nested(_)));
    if is_nested || runs.len() > MAX_RUNS {
        return opaque(rules);
    }

    let mut formula = Formula::Known(allows(&rules.otherwise));
    for run in runs.into_iter().rev() {
        let holds = join(false, run.iter().map(|(it, _)| of_condition(it)));
        formula = if allows(&run[0].1) {
            join(false, [holds, formula])
        } else {
            join(true, [not(holds), formula])
        };
    }
    formula
}
