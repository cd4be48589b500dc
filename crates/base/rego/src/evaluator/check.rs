//! The errors that OPA finds when it compiles, and regorus only when a request reaches them:
//! missing functions, recursion and second defaults.

use super::{builtins, clock};
use crate::OtherPackages;
use anyhow::Result;
use regorus::{
    Value,
    unstable::{AssignOp, Expr, Literal, Module, Query, Ref, Rule, RuleHead, Span},
};
use std::collections::{BTreeMap, BTreeSet};

/// A place in `data` or `input`, with its root.
type Path = Vec<String>;

/// A reference as far as it is constant.
struct Reference<'a> {
    path: Path,
    /// Nothing variable follows.
    is_whole: bool,
    span: &'a Span,
    /// The arguments, if it is called.
    arguments: Option<&'a [Ref<Expr>]>,
}

/// The references of a rule, and the names that it declares. Scopes within the rule are not told
/// apart.
#[derive(Default)]
struct Uses<'a> {
    references: Vec<Reference<'a>>,
    locals: BTreeSet<&'a str>,
}

fn constant(expr: &Expr) -> Option<(Path, bool)> {
    let (parent, step) = match expr {
        Expr::Var { span, .. } => return Some((vec![span.text().to_owned()], true)),
        Expr::RefDot { refr, field, .. } => (refr, Some(field.0.text().to_owned())),
        Expr::RefBrack { refr, index, .. } => (refr, string(index).map(str::to_owned)),
        _ => return None,
    };
    let (mut path, is_whole) = constant(parent)?;
    let step = step.filter(|_| is_whole);
    let is_whole = step.is_some();
    path.extend(step);
    Some((path, is_whole))
}

fn string(expr: &Expr) -> Option<&str> {
    match expr {
        Expr::String {
            value: Value::String(text),
            ..
        }
        | Expr::RawString {
            value: Value::String(text),
            ..
        } => Some(text),
        _ => None,
    }
}

fn path_of(expr: &Expr) -> Path {
    constant(expr).map(|(path, _)| path).unwrap_or_default()
}

impl<'a> Uses<'a> {
    fn of(rule: &'a Rule) -> Uses<'a> {
        let mut uses = Uses::default();
        let Rule::Spec { head, bodies, .. } = rule else {
            return uses;
        };
        match head {
            RuleHead::Compr { assign, .. } => {
                assign.iter().for_each(|assign| uses.expr(&assign.value))
            }
            RuleHead::Set { key, .. } => key.iter().for_each(|key| uses.expr(key)),
            RuleHead::Func { args, assign, .. } => {
                args.iter().for_each(|pattern| uses.declare(pattern));
                assign.iter().for_each(|assign| uses.expr(&assign.value));
            }
        }
        uses.indexes(head_of(rule).0);
        for body in bodies {
            body.assign
                .iter()
                .for_each(|assign| uses.expr(&assign.value));
            uses.query(&body.query);
        }
        uses
    }

    fn declare(&mut self, pattern: &'a Expr) {
        match pattern {
            Expr::Var { span, .. } => drop(self.locals.insert(span.text())),
            Expr::Array { items, .. } => items.iter().for_each(|item| self.declare(item)),
            Expr::Object { fields, .. } => {
                fields.iter().for_each(|(_, _, value)| self.declare(value))
            }
            other => self.expr(other),
        }
    }

    fn query(&mut self, query: &'a Query) {
        for statement in &query.stmts {
            statement
                .with_mods
                .iter()
                .for_each(|with| self.expr(&with.r#as));
            match &statement.literal {
                Literal::SomeVars { vars, .. } => self.locals.extend(vars.iter().map(Span::text)),
                Literal::SomeIn {
                    key,
                    value,
                    collection,
                    ..
                } => {
                    key.iter()
                        .chain([value])
                        .for_each(|pattern| self.declare(pattern));
                    self.expr(collection);
                }
                Literal::Expr { expr, .. } | Literal::NotExpr { expr, .. } => self.expr(expr),
                Literal::Every {
                    key,
                    value,
                    domain,
                    query,
                    ..
                } => {
                    self.locals
                        .extend(key.iter().chain([value]).map(Span::text));
                    self.expr(domain);
                    self.query(query);
                }
            }
        }
    }

    /// Visits the parts of a reference other than its root variable.
    fn indexes(&mut self, reference: &'a Expr) {
        match reference {
            Expr::Var { .. } => {}
            Expr::RefDot { refr, .. } => self.indexes(refr),
            Expr::RefBrack { refr, index, .. } => {
                self.expr(index);
                self.indexes(refr);
            }
            other => self.expr(other),
        }
    }

    fn reference(&mut self, expr: &'a Expr, arguments: Option<&'a [Ref<Expr>]>) {
        self.references
            .extend(constant(expr).map(|(path, is_whole)| Reference {
                path,
                is_whole,
                span: expr.span(),
                arguments,
            }));
        self.indexes(expr);
    }

    fn expr(&mut self, expr: &'a Expr) {
        match expr {
            Expr::String { .. }
            | Expr::RawString { .. }
            | Expr::Number { .. }
            | Expr::Bool { .. }
            | Expr::Null { .. } => {}
            Expr::Var { .. } | Expr::RefDot { .. } | Expr::RefBrack { .. } => {
                self.reference(expr, None)
            }
            Expr::Array { items, .. } | Expr::Set { items, .. } => {
                items.iter().for_each(|item| self.expr(item))
            }
            Expr::Object { fields, .. } => fields
                .iter()
                .flat_map(|(_, key, value)| [key, value])
                .for_each(|part| self.expr(part)),
            Expr::ArrayCompr { term, query, .. } | Expr::SetCompr { term, query, .. } => {
                self.expr(term);
                self.query(query);
            }
            Expr::ObjectCompr {
                key, value, query, ..
            } => {
                [key, value].into_iter().for_each(|part| self.expr(part));
                self.query(query);
            }
            Expr::Call { fcn, params, .. } => {
                self.reference(fcn, Some(params));
                params.iter().for_each(|param| self.expr(param));
            }
            Expr::UnaryExpr { expr, .. } => self.expr(expr),
            Expr::AssignExpr {
                op: AssignOp::ColEq,
                lhs,
                rhs,
                ..
            } => {
                self.declare(lhs);
                self.expr(rhs);
            }
            Expr::BinExpr { lhs, rhs, .. }
            | Expr::BoolExpr { lhs, rhs, .. }
            | Expr::ArithExpr { lhs, rhs, .. }
            | Expr::AssignExpr { lhs, rhs, .. } => {
                [lhs, rhs].into_iter().for_each(|side| self.expr(side));
            }
            Expr::Membership {
                key,
                value,
                collection,
                ..
            } => key
                .iter()
                .chain([value, collection])
                .for_each(|part| self.expr(part)),
        }
    }
}

/// The name of a rule, and the number of its arguments if it is a function.
fn head_of(rule: &Rule) -> (&Expr, Option<usize>) {
    match rule {
        Rule::Spec {
            head: RuleHead::Func { refr, args, .. },
            ..
        } => (refr, Some(args.len())),
        Rule::Spec {
            head: RuleHead::Compr { refr, .. } | RuleHead::Set { refr, .. },
            ..
        } => (refr, None),
        Rule::Default { refr, args, .. } => (refr, Some(args.len()).filter(|count| *count > 0)),
    }
}

/// A place in `data` at or above a rule.
#[derive(Default)]
struct Node {
    is_rule: bool,
    has_default: bool,
    arguments: Option<usize>,
    /// The nodes that its value depends on: those below it, and those that its rules use.
    needs: Vec<(usize, Span)>,
    has_parts: bool,
}

/// The rules of all modules.
pub(super) struct Rules {
    packages: Vec<Path>,
    places: BTreeMap<Path, usize>,
    nodes: Vec<Node>,
}

impl Rules {
    pub(super) fn of(modules: &[Ref<Module>], others: OtherPackages) -> Result<Rules> {
        let packages = modules
            .iter()
            .map(|module| [vec!["data".to_owned()], path_of(&module.package.refr)].concat())
            .collect();
        let mut all = Rules {
            packages,
            places: BTreeMap::new(),
            nodes: Vec::new(),
        };
        let mut own = Vec::new();
        for (at, module) in modules.iter().enumerate() {
            for rule in &module.policy {
                own.push(all.add(at, rule)?);
            }
        }
        let mut own = own.into_iter();
        for (at, module) in modules.iter().enumerate() {
            let aliased = module.imports.iter().map(|import| {
                (
                    import.r#as.as_ref().map(|name| name.text().to_owned()),
                    path_of(&import.refr),
                )
            });
            let imports = aliased.filter(|(_, path)| {
                path.first()
                    .is_some_and(|root| root == "data" || root == "input")
            });
            let imports: BTreeMap<String, Path> = imports
                .filter_map(|(name, path)| Some((name.or(path.last().cloned())?, path)))
                .collect();
            for (rule, node) in module.policy.iter().zip(&mut own) {
                let Uses { references, locals } = Uses::of(rule);
                for reference in references
                    .iter()
                    .filter(|it| it.arguments.is_some() || !locals.contains(it.path[0].as_str()))
                {
                    let path = match imports.get(&reference.path[0]) {
                        Some(imported) => [imported, &reference.path[1..]].concat(),
                        None if reference.path[0] == "data" => reference.path.clone(),
                        None => [&all.packages[at][..], &reference.path].concat(),
                    };
                    let needed = all.resolve(reference, &path, others)?;
                    all.nodes[node]
                        .needs
                        .extend(needed.map(|needed| (needed, reference.span.clone())));
                }
            }
        }
        all.reject_cycles().map(|()| all)
    }

    /// Whether the rule with this name in the package of a module has parts. It is `None` if there
    /// is no such rule.
    pub(super) fn has_parts(&self, module: usize, name: &str) -> Option<bool> {
        let path = [&self.packages.get(module)?[..], &[name.to_owned()]].concat();
        self.places
            .get(&path)
            .map(|node| self.nodes[*node].has_parts)
    }

    fn add(&mut self, module: usize, rule: &Rule) -> Result<usize> {
        let (name, arguments) = head_of(rule);
        let path = [self.packages[module].clone(), path_of(name)].concat();
        let mut at = 0;
        for length in 1..=path.len() {
            let parent = at;
            let new = self.nodes.len();
            at = *self.places.entry(path[..length].to_vec()).or_insert(new);
            if at == new {
                self.nodes.push(Node::default());
            }
            if at == new && length > 1 {
                self.nodes[parent].has_parts = true;
                self.nodes[parent].needs.push((at, rule.span().clone()));
            }
        }
        let node = &mut self.nodes[at];
        let is_default = matches!(rule, Rule::Default { .. });
        if is_default && node.has_default {
            return Err(rule.span().error(&format!(
                "{} has a second default rule",
                path[1..].join(".")
            )));
        }
        node.is_rule = true;
        node.has_default = node.has_default || is_default;
        node.arguments = node.arguments.or(arguments);
        node.has_parts |= constant(name).is_some_and(|(_, is_whole)| !is_whole);
        Ok(at)
    }

    /// The node that a reference to this place needs.
    fn resolve(
        &self,
        reference: &Reference<'_>,
        path: &[String],
        others: OtherPackages,
    ) -> Result<Option<usize>> {
        let exact = self.places.get(path).copied();
        let Some(arguments) = reference.arguments else {
            let mut above = (1..=path.len())
                .rev()
                .filter_map(|length| self.places.get(&path[..length]).copied());
            return Ok(exact
                .filter(|_| reference.is_whole)
                .or_else(|| above.find(|node| self.nodes[*node].is_rule)));
        };
        let name = reference.path.join(".");
        let function = exact.and_then(|node| self.nodes[node].arguments);
        let Some(expected) = function
            .map(|count| count..=count + 1)
            .or_else(|| builtins::arguments(&name))
        else {
            let is_elsewhere = path[0] == "data"
                && !self
                    .packages
                    .iter()
                    .any(|package| path.starts_with(package));
            return match is_elsewhere && others == OtherPackages::Assumed {
                true => Ok(None),
                false => Err(reference.span.error(&format!(
                    "{name} is neither defined nor a built-in that Ikada has"
                ))),
            };
        };
        if !expected.contains(&arguments.len()) {
            return Err(reference.span.error(&format!(
                "{name} takes {} arguments, and gets {}",
                expected.start(),
                arguments.len()
            )));
        }
        let is_small = |argument: &Ref<Expr>| {
            string(argument).is_some()
                || path_of(argument)
                    .first()
                    .is_some_and(|root| root == "input")
        };
        if function.is_none() && name == "print" && !arguments.iter().all(is_small) {
            return Err(reference
                .span
                .error("print takes only strings and parts of input, and its output is dropped"));
        }
        let zone = match arguments.first().map(|first| &**first) {
            Some(Expr::Array { items, .. }) if clock::WITH_ZONE.contains(&name.as_str()) => {
                items.get(1).and_then(|zone| string(zone))
            }
            _ => None,
        };
        match zone {
            Some(zone) if !matches!(zone, "" | "UTC") => Err(reference
                .span
                .error(&format!("{name} knows no other time zone than UTC"))),
            _ => Ok(exact.filter(|_| function.is_some())),
        }
    }

    fn reject_cycles(&self) -> Result<()> {
        let mut is_open = vec![false; self.nodes.len()];
        let mut is_seen = vec![false; self.nodes.len()];
        // All nodes are below the first, which is `data`.
        let mut stack = Vec::from_iter(self.nodes.first().map(|root| (0, root.needs.iter())));
        while let Some((node, rest)) = stack.last_mut() {
            is_open[*node] = true;
            is_seen[*node] = true;
            match rest.next() {
                Some((next, span)) if is_open[*next] => {
                    return Err(span.error("the rule depends on itself, and Rego has no recursion"));
                }
                Some((next, _)) if is_seen[*next] => {}
                Some((next, _)) => stack.push((*next, self.nodes[*next].needs.iter())),
                None => {
                    is_open[*node] = false;
                    stack.pop();
                }
            }
        }
        Ok(())
    }
}
