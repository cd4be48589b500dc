//! The Rego language: it compiles modules and evaluates their rules, with the meaning that OPA
//! gives them. Values and built-in functions come from elsewhere.
//!
//! | Stage | Module | Result |
//! |---|---|---|
//! | Parse | [`parser`] | The [`syntax`] of each module |
//! | Place the rules | [`tree`] | The packages and rules in `data` |
//! | Resolve names and flatten calls | [`lower`] | The [`plan`] of each rule |
//! | Order each body | [`order`] | Steps whose variables are bound in time |
//! | Check the types | [`types`] | No statement that can never hold |
//! | Evaluate | [`run`] | A value, no value, or a [`Fault`] |

mod constants;
mod functions;
mod guards;
mod lower;
mod order;
mod parser;
mod plan;
mod references;
mod run;
mod scanner;
mod syntax;
mod tree;
mod types;
mod values;

use crate::evaluator::{
    builtins::{ConstantPatterns, pattern_arguments},
    value::Value,
};
pub(crate) use constants::ConstantCall;
use ikada_rego::{OtherPackages, UndefinedReference};
use serde_json::Value as Json;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use tree::Tree;
pub(crate) use values::to_json;

/// An error in a module, found when it is compiled or evaluated. It quotes no line of the module
/// and no value of the input.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {reason:.200}")]
pub struct Fault {
    /// The position of the module.
    pub module: usize,
    pub line: u32,
    pub reason: String,
}

impl Fault {
    fn new(line: u32, reason: impl Into<String>) -> Fault {
        Fault {
            module: 0,
            line,
            reason: reason.into(),
        }
    }

    fn in_module(self, module: usize) -> Fault {
        Fault { module, ..self }
    }
}

/// Compiled modules.
pub struct Rules {
    tree: Tree,
    packages: Vec<Vec<String>>,
    patterns: Arc<ConstantPatterns>,
}

fn check_imports(module: &syntax::Module) -> Result<(), Fault> {
    let mut names = BTreeSet::new();
    let mut imports = module.imports.iter().filter(|_| module.is_v1_only);
    match imports.find(|import| !names.insert(&import.name)) {
        Some(import) => Err(Fault::new(
            import.line,
            format!("{} is imported twice", import.name),
        )),
        None => Ok(()),
    }
}

fn keys(path: &[&str]) -> Vec<Value> {
    path.iter().map(|word| Value::from(*word)).collect()
}

impl Rules {
    /// Compiles modules. Each may be Rego v0 or v1.
    ///
    /// # Errors
    /// OPA would reject a module, or it uses something that Ikada does not have.
    pub fn compile(texts: &[&str], others: OtherPackages) -> Result<Rules, Fault> {
        let mut modules = Vec::new();
        for (position, text) in texts.iter().enumerate() {
            let module = parser::parse(text).and_then(|it| check_imports(&it).map(|()| it));
            modules.push(module.map_err(|fault| fault.in_module(position))?);
        }
        let mut tree = Tree::new();
        let mut names = BTreeMap::<_, BTreeSet<&str>>::new();
        let mut placed = Vec::new();
        for (position, module) in modules.iter().enumerate() {
            let package = tree.add_package(&module.package);
            for rule in &module.rules {
                names.entry(package).or_default().insert(&rule.name);
                let node = tree.add_head(package, rule);
                let node = node.map_err(|fault| fault.in_module(position))?;
                placed.push((position, package, node, rule));
            }
        }
        for (position, package, node, rule) in placed {
            let around = lower::Surroundings {
                tree: &tree,
                module: &modules[position],
                position,
                rule_names: &names[&package],
                others,
            };
            let plan = lower::lower(rule, &around).map_err(|fault| fault.in_module(position))?;
            tree.add_rule(node, plan, rule.is_default)?;
        }
        tree.check_overlaps()?;
        types::check(&tree, &tree.order()?)?;
        let packages = modules.into_iter().map(|module| module.package).collect();
        let patterns = ConstantPatterns::of(constants::calls(&tree, pattern_arguments));
        Ok(Rules {
            tree,
            packages,
            patterns,
        })
    }

    /// The references that are always undefined in the rules at these paths, and in all that those
    /// use.
    pub(crate) fn undefined_references(&self, paths: &[Vec<&str>]) -> Vec<UndefinedReference> {
        let roots = paths.iter().filter_map(|path| self.tree.find(&keys(path)));
        references::undefined(&references::reachable(&self.tree, roots.collect()))
    }

    /// The path of the package of the module at this position.
    pub(crate) fn package(&self, module: usize) -> Vec<&str> {
        self.packages[module].iter().map(String::as_str).collect()
    }

    /// Whether a rule is at this path in `data`, or below it.
    pub(crate) fn defines(&self, path: &[&str]) -> bool {
        let mut open = Vec::from_iter(self.tree.find(&keys(path)));
        while let Some(node) = open.pop() {
            if self.tree.nodes[node].kind != tree::Kind::Package {
                return true;
            }
            open.extend(self.tree.nodes[node].children.values());
        }
        false
    }

    /// Begins an evaluation. `data` is an object with the documents that no rule defines.
    pub(crate) fn query(&self, input: Option<Value>, data: Value) -> Query<'_> {
        super::builtins::start_decision();
        self.patterns.install();
        Query(run::Evaluation::new(&self.tree, input, data))
    }

    /// Answers as OPA's Data API does, without any limit. It is `None` if the value is undefined.
    ///
    /// # Errors
    /// Rules conflict, or a built-in cannot give OPA's result.
    pub fn evaluate(
        &self,
        path: &[&str],
        input: Option<Json>,
        data: Json,
    ) -> Result<Option<Json>, Fault> {
        let query = self.query(input.map(Value::from), data.into());
        let mut room = usize::MAX;
        Ok(query.value(path)?.and_then(|it| to_json(&it, &mut room)))
    }
}

/// The rules with one input. It computes the value of each rule at most once.
pub(crate) struct Query<'a>(run::Evaluation<'a>);

impl Query<'_> {
    /// The value at a path in `data`. It is `None` if it is undefined.
    ///
    /// # Errors
    /// Rules conflict, or a built-in cannot give OPA's result.
    pub fn value(&self, path: &[&str]) -> Result<Option<Value>, Fault> {
        self.0.document(&keys(path))
    }
}
