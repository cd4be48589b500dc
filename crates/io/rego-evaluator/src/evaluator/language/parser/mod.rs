//! Parses a module: its package, its imports and the heads of its rules.

mod statements;
mod terms;

use super::{
    Fault,
    scanner::Scanner,
    syntax::{Branch, Import, Module, Rule, Statement, Term},
};

/// How deep terms and bodies may nest. Each operator of a chain counts as a level.
const MAX_NESTING: usize = 200;
const V1_KEYWORDS: [&str; 4] = ["contains", "every", "if", "in"];
const LOGICAL_KEYWORDS: [&str; 3] = ["and", "not", "or"];

struct Parser<'a> {
    scanner: Scanner<'a>,
    is_v1: bool,
    depth: usize,
    /// How many bytes were left at the start of the latest statement.
    statement_start: usize,
    /// How many more terms may be read. Ambiguous braces are read twice, at each level.
    fuel: usize,
}

/// Parses a module as Rego v1, or else as v0. If it is neither, the version that got further has
/// the error that its author wants.
pub(super) fn parse(text: &str) -> Result<Module, Fault> {
    let parse_as = |is_v1| {
        let mut parser = Parser {
            scanner: Scanner::new(text),
            is_v1,
            depth: 0,
            statement_start: 0,
            fuel: 1000 + 8 * text.len(),
        };
        parser.module()
    };
    match (parse_as(true), parse_as(false)) {
        (Ok(v1), v0) => Ok(Module {
            is_v1_only: v0.map_or(true, |v0| v0.is_v1_only),
            ..v1
        }),
        (Err(_), Ok(v0)) => Ok(v0),
        (Err(v1), Err(v0)) => Err(if v0.line > v1.line { v0 } else { v1 }),
    }
}

impl Parser<'_> {
    fn descend(&mut self) -> Result<(), Fault> {
        self.depth += 1;
        self.fuel = self.fuel.saturating_sub(1);
        if self.depth > MAX_NESTING || self.fuel == 0 {
            return Err(self.scanner.fault("the expression is nested too deeply"));
        }
        Ok(())
    }

    /// Parses something one level deeper.
    fn nested<T>(&mut self, parse: impl FnOnce(&mut Self) -> Result<T, Fault>) -> Result<T, Fault> {
        let depth = self.depth;
        let parsed = self.descend().and_then(|()| parse(self));
        self.depth = depth;
        parsed
    }

    /// Tries one reading of what follows, and returns to its start if it does not fit.
    fn attempt<T>(
        &mut self,
        parse: impl FnOnce(&mut Self) -> Result<Option<T>, Fault>,
    ) -> Option<T> {
        let start = self.scanner.position;
        let parsed = parse(self).ok().flatten();
        if parsed.is_none() {
            self.scanner.position = start;
        }
        parsed
    }

    fn module(&mut self) -> Result<Module, Fault> {
        if self.is_v1 {
            self.scanner.keywords.extend(V1_KEYWORDS);
        }
        self.scanner.expect("package")?;
        let package = self.dotted_name()?;
        let mut imports = Vec::new();
        let mut rules = Vec::new();
        while !self.scanner.rest().is_empty() {
            if self.scanner.take("import") {
                imports.extend(self.import()?);
            } else {
                self.rule(&mut rules)?;
            }
        }
        Ok(Module {
            package,
            imports,
            rules,
            is_v1_only: self.is_v1,
        })
    }

    fn dotted_name(&mut self) -> Result<Vec<String>, Fault> {
        let root = Term::Name(self.scanner.take_word()?);
        let name = self.nested(|parser| parser.suffixes(root))?.dotted_name();
        name.ok_or_else(|| self.scanner.fault("expected a path of strings"))
    }

    fn enable(&mut self, keywords: &[&'static str]) {
        for keyword in keywords {
            if !self.scanner.keywords.contains(keyword) {
                self.scanner.keywords.push(keyword);
            }
        }
    }

    fn import(&mut self) -> Result<Option<Import>, Fault> {
        let line = self.scanner.line();
        let path = self.dotted_name()?;
        let words: Vec<&str> = path.iter().map(String::as_str).collect();
        let all = [&V1_KEYWORDS[..], &LOGICAL_KEYWORDS].concat();
        match words[..] {
            ["data" | "input", ..] => return self.import_name(line, path).map(Some),
            ["future", "keywords"] => self.enable(&all),
            ["future", "keywords", "every"] => self.enable(&["every", "in"]),
            ["future", "keywords", word] if all.contains(&word) => {
                self.enable(&Vec::from_iter(all.into_iter().filter(|it| *it == word)));
            }
            ["rego", "v1"] => {
                self.is_v1 = true;
                self.enable(&V1_KEYWORDS);
            }
            ["rego", "v2"] => {
                self.is_v1 = true;
                self.enable(&all);
            }
            _ => {
                let reason = format!("import {} is not known", path.join("."));
                return Err(Fault::new(line, reason));
            }
        }
        Ok(None)
    }

    fn import_name(&mut self, line: u32, path: Vec<String>) -> Result<Import, Fault> {
        let has_alias = self.scanner.take("as");
        let name = match has_alias {
            true => self.scanner.take_name()?,
            false => path[path.len() - 1].clone(),
        };
        let is_root = matches!(name.as_str(), "data" | "input");
        if self.scanner.is_keyword(&name) || (has_alias && is_root) {
            return Err(Fault::new(
                line,
                format!("an import cannot be named {name}"),
            ));
        }
        Ok(Import { line, name, path })
    }

    /// Parses a rule. A head with several bodies gives several rules.
    fn rule(&mut self, rules: &mut Vec<Rule>) -> Result<(), Fault> {
        let line = self.scanner.line();
        let is_default = self.scanner.take("default");
        let mut rule = self.nested(|parser| parser.head(is_default))?;
        rule.is_set = rule.parameters.is_empty() && self.scanner.take("contains");
        let mut value = None;
        if rule.is_set || self.scanner.take(":=") || self.scanner.take("=") {
            value = Some(self.expression()?);
        }
        let has_body = self.scanner.is_at("if") || self.scanner.is_at("{");
        let is_bare_name = rule.path.is_empty() && rule.parameters.is_empty();
        if value.is_none() && (is_default || (!has_body && (self.is_v1 || is_bare_name))) {
            return Err(Fault::new(line, "the rule needs a value or a body"));
        }
        // In Rego v0, `deny[reason] { … }` and `deny.reason { … }` are sets.
        let is_v0_set = rule.path.len() == 1 && rule.parameters.is_empty();
        if is_v0_set && value.is_none() && !self.scanner.is_at("if") {
            rule.is_set = true;
            value = rule.path.pop();
        }
        let body = match is_default {
            true => Vec::new(),
            false => self.rule_body(false)?,
        };
        let value = value.unwrap_or(Term::Scalar(true.into()));
        let head = rule.clone();
        rule.branches.push(Branch {
            line,
            value: value.clone(),
            body,
        });
        while has_body && self.scanner.is_at("else") {
            rule.branches.push(self.else_branch()?);
        }
        let has_else = rule.branches.len() > 1;
        rules.push(rule);
        while has_body && !has_else && !is_default && self.scanner.is_at("{") {
            let branch = Branch {
                line: self.scanner.line(),
                value: value.clone(),
                body: self.braced_body()?,
            };
            rules.push(Rule {
                branches: vec![branch],
                ..head.clone()
            });
        }
        Ok(())
    }

    fn head(&mut self, is_default: bool) -> Result<Rule, Fault> {
        // As Rego v0, `allow := true if { … }` would be two rules, and allow everything.
        if self.scanner.word() == "if" && !self.scanner.word_precedes(&['.', '[', '(']) {
            return Err(self.scanner.fault("a rule cannot be named `if`"));
        }
        let name = self.scanner.take_name()?;
        let mut path = Vec::new();
        while path.is_empty() || self.scanner.is_adjacent() {
            match self.key()? {
                Some(key) => path.push(key),
                None => break,
            }
        }
        let mut parameters = Vec::new();
        if self.scanner.take("(") {
            parameters = self.list(Vec::new(), ")")?;
        }
        Ok(Rule {
            name,
            path,
            parameters,
            is_default,
            is_set: false,
            branches: Vec::new(),
        })
    }

    fn else_branch(&mut self) -> Result<Branch, Fault> {
        let line = self.scanner.line();
        self.scanner.expect("else")?;
        let has_value = self.scanner.take(":=") || self.scanner.take("=");
        let value = match has_value {
            true => self.expression()?,
            false => Term::Scalar(true.into()),
        };
        let body = self.rule_body(true)?;
        if !has_value && body.is_empty() {
            return Err(Fault::new(line, "`else` needs a value or a body"));
        }
        Ok(Branch { line, value, body })
    }

    /// Parses the body of a rule, if it has one. Except after `else`, braces after `if` may also
    /// begin a single statement, as in `if {1, 2} == set`.
    fn rule_body(&mut self, follows_else: bool) -> Result<Vec<Statement>, Fault> {
        let has_if = self.scanner.take("if");
        match (has_if, self.scanner.is_at("{")) {
            (false, false) => Ok(Vec::new()),
            (false, true) if self.is_v1 => {
                Err(self.scanner.fault("Rego v1 needs `if` before a body"))
            }
            (true, false) => Ok(vec![self.statement()?]),
            (true, true) if !follows_else => match self.attempt(Self::other_than_set) {
                Some(statement) => Ok(vec![statement]),
                None => self.braced_body(),
            },
            (_, true) => self.braced_body(),
        }
    }
}
