//! Generates modules from templates. In a template, `<s>` stands for a term of the type string,
//! and so on as [`Type`] lists. `<body>` stands for statements, and `<x:s>` for a variable that
//! the template binds. `<x>` repeats its name.

use crate::{
    inputs::{SECRET, WORDS},
    judge::Version,
};
use fastrand::Rng;
use std::collections::BTreeMap;

/// `s` string, `n` number, `b` boolean, `a` array of strings, `t` set of strings, `o` object of
/// strings, `c` any of these collections, `v` any value. Capitals allow no operator or call.
type Type = char;

const TYPES: [Type; 6] = ['s', 'n', 'b', 'a', 't', 'o'];

/// The terms of a type that have no parts.
fn leaves(of: Type) -> &'static str {
    match of {
        's' => {
            "<word> ¦ <word> ¦ input.user.name ¦ input.method ¦ input.path ¦ input.parts[0]
              ¦ tags.a ¦ user.name ¦ claims.sub ¦ input.missing"
        }
        'n' => "0 ¦ 1 ¦ 2 ¦ -1 ¦ 2.5 ¦ input.n ¦ input.user.age ¦ claims.level",
        'b' => "true ¦ false ¦ input.flag ¦ input.user.admin ¦ input.any",
        'a' => "input.parts ¦ input.user.roles ¦ claims.roles ¦ [<word>, <word>]",
        't' => "{<word>, <word>} ¦ {\"a\", \"b\", \"admin\"}",
        _ => "input.labels ¦ {\"a\": <word>, \"admin\": <word>}",
    }
}

/// The terms of a type that have parts.
fn composites(of: Type) -> &'static str {
    match of {
        's' => {
            r#"lower(<s>) ¦ upper(<s>) ¦ concat("/", <a>) ¦ trim_prefix(<s>, <s>)
              ¦ sprintf("%s-%v", [<s>, <v>]) ¦ object.get(<o>, <s>, "none") ¦ input.labels[<s>]
              ¦ input.parts[<n>] ¦ replace(<s>, "a", <s>) ¦ substring(<s>, 1, <n>)
              ¦ <template> ¦ type_name(<v>) ¦ json.marshal(<v>) ¦ base64.encode(<s>)
              ¦ split(<s>, "/")[<n>] ¦ regex.replace(<s>, `[aeiou]+`, "_")
              ¦ object.get(input, ["user", "name"], "none") ¦ io.jwt.decode(input.token)[1].sub"#
        }
        'n' => {
            "count(<c>) ¦ (<n> + <n>) ¦ (<n> - <n>) ¦ (<n> * <n>) ¦ (<n> % 2) ¦ (<n> / 2)
              ¦ abs(<n>) ¦ indexof(<s>, <s>) ¦ max([<n>, <n>]) ¦ to_number(<s>) ¦ -input.n
              ¦ sum([<x> | <x:n> := input.items[_].id]) ¦ <N> + <N> * <N> - <N>"
        }
        'b' => {
            r#"(<s> == <s>) ¦ (<n> >= <n>) ¦ (<s> != <s>) ¦ (<v> > <v>) ¦ (<s> in <c>)
              ¦ startswith(<s>, <s>) ¦ endswith(<s>, <s>) ¦ contains(<s>, <s>) ¦ is_string(<v>)
              ¦ regex.match(`^/?[\w-.]+(/\d+)?$`, <s>) ¦ glob.match("/api/*", ["/"], <s>)
              ¦ glob.match("{a,api}**", [], <s>) ¦ net.cidr_contains("10.0.0.0/8", input.ip)
              ¦ io.jwt.verify_hs256(input.token, secret) ¦ object.subset(<o>, <o>)
              ¦ strings.any_prefix_match(<s>, <a>) ¦ (<n>, <s> in <a>)"#
        }
        'a' => {
            r#"[<s>, <s>] ¦ split(<s>, "/") ¦ array.concat(<a>, <a>) ¦ sort(<t>)
              ¦ [<x> | some <x:s> in <c>; <body>] ¦ [lower(<x>) | <x:s> := <ref>[_]]
              ¦ [<x> | <x:s> = input.items[_].tags[_]; <body>] ¦ array.slice(<a>, <n>, 2)
              ¦ [concat("", [<ref>[_], <ref>[_]]) | <body>] ¦ [<ref>[_] | <body>]"#
        }
        't' => {
            "{<s>, <s>} ¦ (<t> | <t>) ¦ (<t> & <t>) ¦ (<t> - <t>) ¦ object.keys(<o>)
              ¦ {<x> | some <x:s> in <c>; <body>} ¦ {<x> | input.labels[<x:s>]; <body>}"
        }
        _ => {
            r#"{"a": <s>, "b": <s>} ¦ object.union(<o>, <o>) ¦ object.remove(<o>, [<s>])
              ¦ {<x>: <y> | some <x:s>, <y:s> in <o>; <body>}
              ¦ {<x>: upper(<x>) | some <x:s> in <t>}"#
        }
    }
}

/// Statements that bind nothing, so `not` can precede them.
const CONDITIONS: &str = r#"<b> ¦ <b> ¦ <b> ¦ <s> == <s> ¦ <s> == <word> ¦ <s> != <s> ¦ <n> >= <n>
    ¦ <n> == <n> ¦ <s> in <c> ¦ <s> in <c> ¦ <s> = <s> ¦ <a> == [<s>, <s>] ¦ <ref>[<key>] ¦ <V>
    ¦ input.labels[<s>] == <s> ¦ data.lib[<s>] ¦ data.p.claims[<s>]
    ¦ <ref>[<key>] == <word> ¦ input.parts == [<word>, <S>] ¦ <s> in <t> == <b> ¦ count(<c>) > <n> ¦ startswith(<s>, <s>) ¦ <t> == <t>
    ¦ input.labels[input.parts[0]] ¦ <o> == {"a": <s>} ¦ <s>, <s> in <o> ¦ lower(<s>, <s>)
    ¦ <rule> ¦ <rule> ¦ <rule> ¦ <rule>"#;

const STATEMENTS: &str = r#"<if> ¦ <if> ¦ <if> ¦ <if> ¦ not <if> ¦ not <if> ¦ not <if> ¦ not <if>
    ¦ not <if> ¦ not <if> ¦ <x:s> := <s> ¦ <x:n> := <n> ¦ <x:a> := <a> ¦ <x:t> := <t>
    ¦ <x:o> = <o> ¦ <b> = <x:b> ¦ some <x:s> in <c> ¦ some <x:n>, <y:s> in <a>
    ¦ some <x:s>, <y:s> in <o> ¦ <ref>[_] == <s> ¦ some <x>; input.parts[<x:n>] == <s>
    ¦ [<x:s>, <y:s>] := <a> ¦ [<x:s>, _] = <a> ¦ ["a", <x:s>] = [<y:s>, <s>]
    ¦ {"a": <x:s>, "b": _, "admin": _} := input.labels ¦ upper(<s>, <x:s>)
    ¦ <x> != <s>; <x:s> = <ref>[_] ¦ not <x> in <c>; <x:s> = <s>
    ¦ some {"id": <x:n>, "name": <y:s>, "tags": _} in input.items
    ¦ input.items[<x:n>].tags[_] == input.items[<x>].name
    ¦ walk(input.user, [_, <x:s>]); is_string(<x>) ¦ print(<v>, <v>)
    ¦ every <x.s> in <c> { is_string(<x>); <body> } ¦ every <x.s> in <c> { <x> != <s> }
    ¦ every <x.s>, <y.s> in <o> { <x> != <y>; <body> } ¦ every _ in <c> { <body> }
    ¦ every <x.s> in input.any { <x> }
    ¦ <if> <with> ¦ not <if> <with> ¦ <x:s> := <s> <with> <with> ¦ <logic> ¦ <logic>"#;

/// Statements that need `import future.keywords`.
const LOGIC: &str = "not { <body> } ¦ <if> or <if> ¦ <if> and <if> or not <if> ¦ not (<if> or <if>)
    ¦ { <body> } or { <body> } ¦ (<if> or <if>) and { <body> } <with>";

const REPLACEMENTS: &str = r#"with input.method as <S> ¦ with input.user as {"name": <s>}
    ¦ with input.user.roles as <a> ¦ with input as {"flag": <b>} ¦ with lower as upper
    ¦ with count as 1 ¦ with claims as {"sub": <s>} ¦ with data.p.secret as "other"
    ¦ with data.lib as <o> ¦ with data.lib.a as <b> ¦ with user.name as <s>"#;

/// Mistakes that OPA rejects, or that only look like mistakes.
const MISTAKES: &str = "<x> == <s> ¦ not <ref>[_] == <s> ¦ some <x> ¦ <x> := <s>; <x> := <s>
    ¦ <x> = <s>; <x> := <s> ¦ not <x> := <s> ¦ lower(<s>, <s>, <s>) ¦ <s> == <n> ¦ count(<n>)
    ¦ lower(<v>) ¦ <v> == <v> ¦ <v> + 1 ¦ [<x> | <body>] ¦ re_match(<s>, <s>) ¦ any([<b>])
    ¦ data.p ¦ <x> := <y>; <x> = 1 ¦ not lower(<ref>[_]) == <s> ¦ $\"{<ref>[_]}\" ¦ <s> := <s>
    ¦ every <x> in <c> { <y> } ¦ <x> := <v>; <x>.a ¦ <x> := <v>; <x>[0] ¦ some <x> in <v>";

/// Kinds of rules: the head, what follows the body, and the term by which others use the rule. `@`
/// is its name, and `<T>` a term of its type. Those that can conflict are left to [`CONFLICTS`].
const RULES: &str = r#"b: @ <then> ⇒ @ ¦ b: @ <then> ↵ @ <then> ⇒ @
    ¦ b: default @ := false ↵ @ <then> ↵ @ <then> ⇒ @ ¦ T: @ := <T> ⇒ @
    ¦ T: @ := <T> <only> ⇒ @ ¦ T: @ := <T> <only> else := <T> <only> else := <T> ⇒ @
    ¦ s: default @ := "none" ↵ @ := <s> <only> ⇒ @ ¦ b: @ := false <then> else := <b> <only> ⇒ @
    ¦ t: @ <member> ↵ @ <member> ⇒ @ ¦ t: @ <member> ⇒ @
    ¦ o: @[<x>] := <y> <if:> { some <x:s>, <y:s> in <o>; <body> } ⇒ @
    ¦ o: @[<x>] := lower(<x>) <if:> { some <x:s> in <c>; <body> } ⇒ @
    ¦ o: @.a := <s> <only> ↵ @.b := <word> <then> ⇒ @
    ¦ s: @[<x>].name := <x> <if:> { some <x:s> in <c>; <body> } ⇒ @[<S>].name
    ¦ t: @[<x>] contains <y> if { some <x:s>, <y:s> in <o>; <body> } ⇒ @[<S>]
    ¦ b: @[<x>] if { some <x:s> in <c>; <body> } ⇒ @[<S>]
    ¦ s: @[[<x>, <y>]] := <y> if { some <x:s>, <y:s> in <o> } ⇒ @[[<S>, <S>]]
    ¦ b: @(<x.s>) <then> ⇒ @(<s>) ¦ b: @(<x.s>, <y.a>) <if:> { <x> in <y> } ⇒ @(<s>, <a>)
    ¦ b: @("a") <then> ↵ @(<x.s>) <then> ⇒ @(<s>) ¦ b: default @(_) := false ↵ @(<x.s>) <then> ⇒ @(<s>)
    ¦ T: @(<x.s>) := <T> <only> else := <T> ⇒ @(<s>) ¦ T: @([<x.s>, <y.s>]) := <T> ⇒ @(<a>)"#;

const CONFLICTS: &str = r#"s: @ := <x> <if:> { some <x:s> in <c> } ⇒ @
    ¦ b: @ <then> ↵ @ := false <then> ⇒ @ ¦ s: @(<x.s>) := <x> ↵ @("a") := <s> ⇒ @(<s>)
    ¦ o: @[<x>] := <y> <if:> { some <x:s> in <c>; some <y:s> in <c> } ⇒ @
    ¦ o: @ := {<s>: <x> | some <x:s> in <c>} ⇒ @"#;

struct Generator {
    rng: Rng,
    version: Version,
    has_logic: bool,
    has_mistakes: bool,
    /// The variables in scope, and the templates that use the rules so far.
    variables: Vec<(Type, String)>,
    rules: Vec<(Type, String)>,
    names: usize,
    depth: usize,
}

impl Generator {
    fn choose<'a>(&mut self, templates: &'a str) -> &'a str {
        let all = Vec::from_iter(templates.split('¦'));
        all[self.rng.usize(..all.len())].trim()
    }

    fn one_of(&mut self, templates: &str) -> String {
        let template = self.choose(templates);
        self.expand(template)
    }

    /// Expands a template whose variables are not visible after it.
    fn scoped(&mut self, template: &str) -> String {
        let count = self.variables.len();
        let text = self.expand(template);
        self.variables.truncate(count);
        text
    }

    /// A variable `<x.s>` is visible only within the template. It and `<x:s>` become visible at
    /// the next `;`, `{` or body, or at the end.
    fn expand(&mut self, template: &str) -> String {
        let mut names = BTreeMap::new();
        let mut pending = Vec::new();
        let count = self.variables.len();
        let mut text = String::new();
        let mut rest = template;
        while let Some((before, after)) = rest.split_once('<') {
            let (hole, after) = after.split_once('>').unwrap();
            text.push_str(before);
            rest = after;
            let is_in_head = template.starts_with('@') && before.contains(") :=");
            if before.contains([';', '{']) || matches!(hole, "then" | "only") || is_in_head {
                self.variables.append(&mut pending);
            }
            let filling = match hole.as_bytes() {
                [letter @ (b'x' | b'y'), declaration @ ..] => {
                    self.names += 1;
                    let name = names.entry(*letter).or_insert(format!("v{}", self.names));
                    pending.extend(declaration.last().map(|of| (char::from(*of), name.clone())));
                    name.clone()
                }
                _ => self.fill(hole),
            };
            text.push_str(&filling);
        }
        self.variables.append(&mut pending);
        if template.contains("<x.") {
            self.variables.truncate(count);
        }
        text + rest
    }

    fn fill(&mut self, hole: &str) -> String {
        match hole {
            "word" => {
                let common = if self.rng.bool() { 3 } else { WORDS.len() };
                format!("{:?}", WORDS[self.rng.usize(..common)])
            }
            "key" => self.one_of("<s> ¦ <n>"),
            "ref" => self.one_of("input.parts ¦ input.user.roles ¦ input.labels ¦ claims.roles"),
            "if" => self.one_of(CONDITIONS),
            "if:" if self.version == Version::V0 => String::new(),
            "if:" => "if".to_owned(),
            "template" if self.version == Version::V0 => self.expand("<s>"),
            "template" => self.expand(r#"lower($"{<s>}:{<v>}")"#),
            "with" => self.one_of(REPLACEMENTS),
            "logic" if self.has_logic => self.one_of(LOGIC),
            "logic" => self.expand("not <if>"),
            "body" => self.body(),
            "then" if self.version == Version::V1 && self.rng.u8(..4) == 0 => {
                self.one_of("if <if> ¦ if not <if>")
            }
            "then" | "only" => self.scoped("<if:> {\n  <body>\n}"),
            "member" if self.version == Version::V0 => {
                self.scoped("[<x>] { some <x:s> in <c>; <body> }")
            }
            "member" => {
                let members = "contains <s> <then> ¦ contains <x> if { some <x:s> in <c>; <body> }";
                let template = self.choose(members);
                self.scoped(template)
            }
            "rule" if !self.rules.is_empty() => {
                let (of, usage) = self.rules[self.rng.usize(..self.rules.len())].clone();
                let is_keyed = matches!(of, 't' | 'o') && self.rng.u8(..4) > 0;
                self.expand(&(usage + if is_keyed { "[<s>]" } else { "" }))
            }
            "rule" => self.term('b', true),
            _ => {
                let of = hole.chars().next().unwrap();
                self.term(of.to_ascii_lowercase(), of.is_lowercase())
            }
        }
    }

    fn body(&mut self) -> String {
        let count = self.variables.len();
        self.depth += 1;
        let length = self.rng.usize(1..=if self.depth == 1 { 3 } else { 1 });
        let statements = Vec::from_iter((0..length).map(|_| match self.depth {
            _ if self.has_mistakes && self.rng.u8(..12) == 0 => self.one_of(MISTAKES),
            0..4 => self.one_of(STATEMENTS),
            _ => self.one_of("<if> ¦ not <if>"),
        }));
        self.depth -= 1;
        self.variables.truncate(count);
        // After a new line, `-input.n` would continue the previous statement.
        statements.join(";\n  ")
    }

    fn term(&mut self, of: Type, may_be_composite: bool) -> String {
        let of = match of {
            'v' => TYPES[self.rng.usize(..TYPES.len())],
            'c' => TYPES[self.rng.usize(3..TYPES.len())],
            of => of,
        };
        let roll = self.rng.usize(..10);
        let known = if roll < 4 {
            &self.variables
        } else {
            &self.rules
        };
        let known = Vec::from_iter(known.iter().filter(|it| it.0 == of).map(|it| it.1.clone()));
        self.depth += 1;
        let template = match self.rng.choice(&known) {
            Some(known) if roll < 4 || (roll < 6 && self.depth < 5) => known,
            _ if may_be_composite && self.rng.usize(..self.depth + 1) == 0 && self.depth < 5 => {
                self.choose(composites(of))
            }
            _ => self.choose(leaves(of)),
        };
        let text = self.scoped(template);
        self.depth -= 1;
        text
    }

    fn rule(&mut self, name: &str, kinds: &str) -> String {
        let any_type = TYPES[self.rng.usize(..TYPES.len())];
        let kind = self.choose(kinds).replace('T', &any_type.to_string());
        if self.version == Version::V0 && kind.contains(" if {") {
            return self.rule(name, kinds);
        }
        let (definitions, usage) = kind["T: ".len()..].split_once(" ⇒ ").unwrap();
        let definitions = definitions.split(" ↵ ").map(|it| self.scoped(it));
        let text = Vec::from_iter(definitions).join("\n").replace("@ [", "@[");
        let of = kind.chars().next().unwrap();
        self.rules.push((of, usage.replace('@', name)));
        text.replace('@', name) + "\n"
    }
}

/// A module of the package `p` with a rule `allow`.
pub fn module(mut rng: Rng, version: Version) -> String {
    let has_conflicts = rng.u8(..10) == 0;
    let mut generator = Generator {
        has_logic: rng.u8(..4) == 0,
        has_mistakes: rng.u8(..8) == 0,
        rng,
        version,
        variables: Vec::new(),
        rules: Vec::new(),
        names: 0,
        depth: 0,
    };
    let mut text = "package p\n".to_owned();
    text += "import input.user\nimport input.labels as tags\n";
    if generator.has_logic {
        text += "import future.keywords\n";
    } else if version == Version::V0 {
        text += "import future.keywords.in\nimport future.keywords.every\n";
    }
    text += &format!("secret := {SECRET:?}\n");
    text += &generator.expand(
        "claims := payload <if:> {\n  \
         [true, _, payload] = io.jwt.decode_verify(input.token, {\"secret\": secret})\n}\n",
    );
    for number in 0..generator.rng.u8(2..7) {
        let can_conflict = has_conflicts && generator.rng.u8(..3) == 0;
        text += &generator.rule(
            &format!("r{number}"),
            if can_conflict { CONFLICTS } else { RULES },
        );
    }
    let allow = "b: @ <then> ↵ @ <then> ⇒ @ ¦ b: default @ := false ↵ @ <then> ⇒ @";
    text += &generator.rule("allow", allow);
    match generator.rng.u8(..8) {
        0 => mistype(&mut generator.rng, text),
        _ => text,
    }
}

/// Changes one blank or symbol. The result is often still valid, with another meaning.
fn mistype(rng: &mut Rng, mut text: String) -> String {
    let first_rule = text.find("r0").unwrap();
    let symbols = text.match_indices([' ', '\n', ';', ',', ':', '=', '|', '(', '[', '{', '.']);
    let places = Vec::from_iter(symbols.map(|(at, _)| at).filter(|at| *at > first_rule));
    let at = places[rng.usize(..places.len())];
    let typos = [
        "", "", " ", "\n", ";", ",", " not ", " = ", " == ", " | ", " - ", " in ", "[_] ",
    ];
    let end = at + usize::from(rng.bool());
    text.replace_range(at..end, typos[rng.usize(..typos.len())]);
    text
}
