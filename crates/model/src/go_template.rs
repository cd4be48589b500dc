//! Texts with `{{ … }}` as Go's `text/template` reads them: names of hosts and identities are made of them.
//!
//! An action is a pipeline of fields, functions and constants. Control structures, variables and the functions that Go itself brings are refused
//! by name. Errors are Go's texts, which clients see.

mod lex;

use crate::go;
use lex::{Lexer, Token};

/// What templates are filled with.
pub trait Data {
    /// `.Name`; `None` when there is no such field.
    fn field(&self, name: &str) -> Option<String>;
    /// Calls a function that the template was allowed to use. Errors are texts for people.
    fn call(&self, function: &str, arguments: &[String]) -> Result<String, String>;
}

/// A template that was read.
#[derive(Clone, Debug)]
pub struct Template {
    parts: Vec<Segment>,
}

#[derive(Clone, Debug)]
enum Segment {
    Text(String),
    /// Each command gets the value of the one before as its last argument.
    Pipeline(Vec<Command>),
}

#[derive(Clone, Debug)]
struct Command {
    /// Line and bytes before it.
    place: (usize, usize),
    operands: Vec<Operand>,
}

#[derive(Clone, Debug)]
enum Operand {
    Field(String),
    Function(String),
    Text(String),
    /// A number or a truth value, as it is written.
    Constant(String),
}

/// What Go knows and this does not.
const GO_ONLY: &str = "and block break call continue define else end eq ge gt html if index js le len lt ne nil not or print printf println range slice \
                       template urlquery with";

impl Template {
    /// Reads a template that may call these functions.
    ///
    /// # Errors
    /// Go's text: `template: :1: unclosed action`.
    pub fn parse(text: &str, functions: &[&str]) -> Result<Self, String> {
        let mut lexer = Lexer::new(text);
        let mut parts = Vec::new();
        loop {
            let (text, more) = lexer.text();
            if !text.is_empty() {
                parts.push(Segment::Text(text.to_owned()));
            }
            if !more {
                return Ok(Template { parts });
            }
            let line = lexer.place().0;
            let error = |e: &str| format!("template: :{line}: {e}");
            match lexer.comment() {
                Some(result) => result.map_err(error)?,
                None => parts.push(Segment::Pipeline(pipeline(&mut lexer, functions).map_err(|e| error(&e))?)),
            }
        }
    }

    /// The text with all actions carried out.
    ///
    /// # Errors
    /// Go's text, with the place of the command that failed.
    pub fn render(&self, data: &dyn Data) -> Result<String, String> {
        let mut out = String::new();
        for part in &self.parts {
            match part {
                Segment::Text(text) => out.push_str(text),
                Segment::Pipeline(commands) => {
                    let value = commands.iter().try_fold(None, |before, command| command.run(before, data).map(Some))?;
                    out.push_str(&value.unwrap_or_default());
                }
            }
        }
        Ok(out)
    }
}

/// The rest of an action up to its end.
fn pipeline(lexer: &mut Lexer<'_>, functions: &[&str]) -> Result<Vec<Command>, String> {
    let mut commands: Vec<Command> = Vec::new();
    let mut operands = Vec::new();
    let mut place = lexer.place();
    let mut separated = true;
    loop {
        let at = lexer.place();
        let token = lexer.next();
        if operands.is_empty() {
            place = at;
        }
        let ends = matches!(token, Token::Pipe | Token::Close);
        if ends && operands.is_empty() {
            return Err("missing value for command".to_owned());
        }
        let operand = match &token {
            Token::Blank => {
                separated = true;
                continue;
            }
            Token::Pipe | Token::Close => {
                commands.push(Command { place, operands: std::mem::take(&mut operands) });
                if token == Token::Pipe {
                    separated = true;
                    continue;
                }
                break;
            }
            Token::Error(e) => return Err(e.clone()),
            Token::Field(name) => Operand::Field((*name).to_owned()),
            Token::Text(text) => Operand::Text(text.clone()),
            Token::Number(constant) | Token::Word(constant @ ("true" | "false")) => Operand::Constant((*constant).to_owned()),
            Token::Word(name) if functions.contains(name) => Operand::Function((*name).to_owned()),
            Token::Word(name) if !GO_ONLY.split_whitespace().any(|known| known == *name) => {
                return Err(format!("function {} not defined", go::quote(name)));
            }
            Token::Word(other) | Token::Other(other) => return Err(format!("{} is not supported by this control plane", go::quote(other))),
        };
        if !separated {
            return Err(format!("unexpected {} in operand", operand.shown()));
        }
        operands.push(operand);
        separated = false;
    }
    let constant = |c: &Command| matches!(c.operands.first(), Some(Operand::Text(_) | Operand::Constant(_)));
    match commands.iter().skip(1).position(constant) {
        Some(i) => Err(format!("non executable command in pipeline stage {}", i + 2)),
        None => Ok(commands),
    }
}

impl Command {
    fn run(&self, before: Option<String>, data: &dyn Data) -> Result<String, String> {
        let Some((first, rest)) = self.operands.split_first() else { return Ok(before.unwrap_or_default()) };
        let has_arguments = !rest.is_empty() || before.is_some();
        let value = match first {
            Operand::Function(name) => {
                let arguments: Result<Vec<String>, String> = rest.iter().map(|o| o.value(data)).collect();
                arguments.and_then(|mut all| {
                    all.extend(before);
                    data.call(name, &all).map_err(|e| format!("error calling {name}: {e}"))
                })
            }
            Operand::Field(name) if has_arguments => Err(format!("{name} has arguments but cannot be invoked as function")),
            other if has_arguments => Err(format!("can't give argument to non-function {}", other.shown())),
            other => other.value(data),
        };
        let (line, column) = self.place;
        let shown: Vec<String> = self.operands.iter().map(Operand::shown).collect();
        value.map_err(|e| format!("template: :{line}:{column}: executing \"\" at <{}>: {e}", shown.join(" ")))
    }
}

impl Operand {
    fn value(&self, data: &dyn Data) -> Result<String, String> {
        match self {
            Operand::Field(name) => data.field(name).ok_or_else(|| format!("can't evaluate field {name}")),
            Operand::Function(name) => data.call(name, &[]).map_err(|e| format!("error calling {name}: {e}")),
            Operand::Text(text) | Operand::Constant(text) => Ok(text.clone()),
        }
    }

    /// As it is written.
    fn shown(&self) -> String {
        match self {
            Operand::Field(name) => format!(".{name}"),
            Operand::Text(text) => go::quote(text),
            Operand::Function(text) | Operand::Constant(text) => text.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    struct Letters;
    impl Data for Letters {
        fn field(&self, name: &str) -> Option<String> {
            (name == "A").then(|| "a".to_owned())
        }
        fn call(&self, function: &str, arguments: &[String]) -> Result<String, String> {
            if arguments.is_empty() { Err("nothing to join".to_owned()) } else { Ok(format!("{function}({})", arguments.join(","))) }
        }
    }

    fn render(text: &str) -> Result<String, String> {
        Template::parse(text, &["f", "g"])?.render(&Letters)
    }

    #[test]
    fn rendered() {
        for (text, expected) in [
            ("", ""),
            ("plain } text", "plain } text"),
            ("{{ .A }}-{{.A}}.x", "a-a.x"),
            ("{{ f .A \"b\\\"\" `c\\` 5 true }}", "f(a,b\",c\\,5,true)"),
            ("{{ .A | f \"x\" | g }}", "g(f(x,a))"),
            ("{{ \"x\"|f }}", "f(x)"),
            ("x {{- .A -}} \n y", "xay"),
            ("x {{- /* a comment */ -}} y", "xy"),
            ("x{{/* }} */}}y", "xy"),
        ] {
            assert_eq!(render(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn refused_as_go_does() {
        for (text, error) in [
            ("{{ .A[4 }}", "template: :1: bad character U+005B '['"),
            ("{{ .A|nope }}", "template: :1: function \"nope\" not defined"),
            ("{{ .A|1 }}", "template: :1: non executable command in pipeline stage 2"),
            ("{{ .A | f | \"x\" }}", "template: :1: non executable command in pipeline stage 3"),
            ("\n{{ .A", "template: :2: unclosed action"),
            ("{{}}", "template: :1: missing value for command"),
            ("{{ f \"x }}", "template: :1: unterminated quoted string"),
            ("{{ f `x }}", "template: :1: unterminated raw quoted string"),
            ("{{ f 1x }}", "template: :1: bad number syntax: \"1x\""),
            ("{{ f\"x\" }}", "template: :1: bad character U+0022 '\"'"),
            ("{{ .A.A }}", "template: :1: unexpected .A in operand"),
            ("{{ f \u{1} }}", "template: :1: unrecognized character in action: U+0001 '\u{1}'"),
            ("{{/* x", "template: :1: unclosed comment"),
            ("{{/* x */ .A }}", "template: :1: comment ends before closing delimiter"),
            ("a{{ .B }}", "template: :1:4: executing \"\" at <.B>: can't evaluate field B"),
            ("{{ .A \"x\" }}", "template: :1:3: executing \"\" at <.A \"x\">: A has arguments but cannot be invoked as function"),
            ("{{ 1 2 }}", "template: :1:3: executing \"\" at <1 2>: can't give argument to non-function 1"),
            ("\n {{ f }}", "template: :2:4: executing \"\" at <f>: error calling f: nothing to join"),
        ] {
            assert_eq!(render(text).unwrap_err(), error, "{text}");
        }
    }

    #[test]
    fn what_only_go_can_do_is_named() {
        for (text, what) in
            [("{{ if .A }}x{{ end }}", "if"), ("{{ printf \"%s\" .A }}", "printf"), ("{{ $x }}", "$"), ("{{ (f .A) }}", "("), ("{{ . }}", ".")]
        {
            assert_eq!(render(text).unwrap_err(), format!("template: :1: \"{what}\" is not supported by this control plane"));
        }
    }

    proptest! {
        #[test]
        fn never_panics(text in "([{}|.\"`/*\\- \nAfé1$(]|\\{\\{|\\}\\}){0,24}") {
            let _ = render(&text);
        }
    }
}
