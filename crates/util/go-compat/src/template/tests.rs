use super::*;
use proptest::prelude::*;

struct Letters;
impl Data for Letters {
    fn field(&self, name: &str) -> Option<String> {
        [("A", "a"), ("E", ""), ("Name", "web-1")]
            .iter()
            .find(|(n, _)| *n == name)
            .map(|(_, value)| (*value).to_owned())
    }
    fn call(&self, function: &str, arguments: &[String]) -> Result<String, CallError> {
        if arguments.is_empty() {
            Err(CallError::WrongArguments {
                function: function.to_owned(),
            })
        } else {
            Ok(format!("{function}({})", arguments.join(",")))
        }
    }
}

fn render(text: &str) -> Result<String, TemplateError> {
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
        (
            "{{ f 'a b' }}",
            "template: :1: malformed character constant: 'a b'",
        ),
        (
            "{{ f 'a }}",
            "template: :1: unterminated character constant",
        ),
        (
            "{{ f 'a' }}",
            "template: :1: \"'a'\" is not supported by this control plane",
        ),
        ("{{ .A[4 }}", "template: :1: bad character U+005B '['"),
        (
            "{{ .A|nope }}",
            "template: :1: function \"nope\" not defined",
        ),
        (
            "{{ .A|1 }}",
            "template: :1: non executable command in pipeline stage 2",
        ),
        (
            "{{ .A | f | \"x\" }}",
            "template: :1: non executable command in pipeline stage 3",
        ),
        ("\n{{ .A", "template: :2: unclosed action"),
        ("{{}}", "template: :1: missing value for command"),
        ("{{ f \"x }}", "template: :1: unterminated quoted string"),
        ("{{ f `x }}", "template: :1: unterminated raw quoted string"),
        ("{{ f 1x }}", "template: :1: bad number syntax: \"1x\""),
        ("{{ f\"x\" }}", "template: :1: bad character U+0022 '\"'"),
        ("{{ .A.A }}", "template: :1: unexpected .A in operand"),
        (
            "{{ f \u{1} }}",
            "template: :1: unrecognized character in action: U+0001 '\u{1}'",
        ),
        ("{{/* x", "template: :1: unclosed comment"),
        (
            "{{/* x */ .A }}",
            "template: :1: comment ends before closing delimiter",
        ),
        (
            "a{{ .B }}",
            "template: :1:4: executing \"\" at <.B>: can't evaluate field B",
        ),
        (
            "{{ .A \"x\" }}",
            "template: :1:3: executing \"\" at <.A \"x\">: A has arguments but cannot be invoked \
             as function",
        ),
        (
            "{{ 1 2 }}",
            "template: :1:3: executing \"\" at <1 2>: can't give argument to non-function 1",
        ),
        (
            "\n {{ f }}",
            "template: :2:4: executing \"\" at <f>: error calling f: wrong arguments for f",
        ),
    ] {
        assert_eq!(render(text).unwrap_err().to_string(), error, "{text}");
    }
}

#[test]
fn logic() {
    for (text, expected) in [
        (
            "{{ .Name }}{{ if .A }}.{{ .A }}{{ end }}{{ if .E }}.e{{ end }}",
            "web-1.a",
        ),
        (
            "{{ if .E }}1{{ else if 0 }}2{{ else if true }}3{{ else }}4{{ end }}",
            "3",
        ),
        ("{{ with .A | f }}{{ . }}{{ end }}", "f(a)"),
        (
            "{{ with .A }}{{ with $.E }}x{{ else }}{{ . }}{{ end }}{{ with $.Name }}{{ . }}{{ end \
             }}{{ . }}{{ end }}{{ .A }}",
            "aweb-1aa",
        ),
        ("{{ with .E }}x{{ else with .A }}{{ . }}{{ end }}", "a"),
        (
            "{{ $x := 1 }}{{ if .A }}{{ $x = 2 }}{{ $x := 3 }}{{ $x }}{{ end }}{{ $x }}",
            "32",
        ),
        ("{{ (f (.A | g) (1)) }}", "f(g(a),1)"),
        (
            r#"{{ or .E "x" .Nope }} {{ and .A 0 .Nope }} {{ and 1 .A }} {{ .A | or .E }} {{ not .E }}"#,
            "x 0 a a true",
        ),
        (
            r#"{{ eq .A "b" "a" }} {{ ne 1 1 }} {{ lt 9 10 }} {{ le "9" "10" }} {{ gt 010 8 }} {{ ge 1 1 }}"#,
            "true false true false false true",
        ),
        (
            r#"{{ len "é" }} {{ slice .Name 1 3 }} {{ slice .Name 4 }} {{ index .A 0 }} {{ eq (index .A 0) 97 }}"#,
            "2 eb 1 97 true",
        ),
        (r#"{{ print 1 2 "a" 3 true }}"#, "1 2a3 true"),
        (
            r#"{{ printf "%s|%-3v|%5.3s|%q|%%" .A .A .Name .A }}"#,
            r#"a|a  |  web|"a"|%"#,
        ),
        (
            r#"{{ printf "%04d|%-3d|%5.3d|%v|%q" -7 7 7 true 97 }}"#,
            "-007|7  |  007|true|'a'",
        ),
        (
            r#"{{ printf "%d %s" .A }} {{ printf "%" 1 .A }}"#,
            "%!d(string=a) %!s(MISSING) %!(NOVERB)%!(EXTRA int=1, string=a)",
        ),
    ] {
        assert_eq!(render(text).as_deref(), Ok(expected), "{text}");
    }
}

#[test]
fn logic_refused_as_go_does() {
    for (text, error) in [
        ("{{ if .A }}\n", "2: unexpected EOF"),
        ("{{ if }}", "1: missing value for if"),
        ("{{ end }}", "1: unexpected {{end}}"),
        (
            "{{ if 1 }}{{ else }}{{ else }}{{ end }}",
            "1: expected end; found {{else}}",
        ),
        ("{{ (.A }}", "1: unclosed left paren"),
        ("{{ .A) }}", "1: unexpected right paren"),
        (
            "{{ if $x := 1 }}{{ end }}{{ $x }}",
            r#"1: undefined variable "$x""#,
        ),
        (
            "{{ with 1 }}{{ .A }}{{ end }}",
            r#"1:15: executing "" at <.A>: can't evaluate field A in type int"#,
        ),
        (
            "{{ len 1 2 }}",
            r#"1:3: executing "" at <len>: wrong number of args for len: want 1 got 2"#,
        ),
        (
            "{{ eq .A 1 }}",
            r#"1:3: executing "" at <eq .A 1>: error calling eq: incompatible types for comparison: string and int"#,
        ),
        (
            "{{ slice .A 2 }}",
            r#"1:3: executing "" at <slice .A 2>: error calling slice: index out of range: 2"#,
        ),
    ] {
        assert_eq!(
            render(text).unwrap_err().to_string(),
            format!("template: :{error}"),
            "{text}"
        );
    }
}

#[test]
fn what_only_go_can_do_is_named() {
    let words = "range define template block call html js urlquery println break continue nil . $ \
                 1.5"
    .split(' ')
    .map(|word| (word, word));
    for (action, what) in words.chain([
        (r#"if 0 }}{{ printf "%02x" 1 }}{{ end"#, "%x"),
        (r#""%+d" | printf"#, "%+"),
    ]) {
        let error = render(&format!("{{{{ {action} }}}}"))
            .unwrap_err()
            .to_string();
        assert_eq!(
            error,
            format!("template: :1: \"{what}\" is not supported by this control plane")
        );
    }
    assert!(
        render(r#"{{ printf (print "%" "x") 1 }}"#)
            .unwrap_err()
            .to_string()
            .contains("\"%x\" is not supported")
    );
}

#[test]
fn limits() {
    let groups = |n| format!("{{{{ {}1{} }}}}", "(".repeat(n), ")".repeat(n));
    assert_eq!(render(&groups(MAX_DEPTH)).unwrap(), "1");
    assert_eq!(
        render(&format!(
            "{{{{ if 0 }}}}{}{{{{ else }}}}x{{{{ end }}}}",
            "{{ else if 0 }}".repeat(100)
        ))
        .unwrap(),
        "x"
    );
    assert_eq!(
        render(r#"{{ printf "%4096d" 1 }}"#).unwrap().len(),
        MAX_BYTES
    );
    for (text, error) in [
        (groups(MAX_DEPTH + 1), "nested deeper than 16 levels"),
        ("{{ if 1 }}".repeat(400), "nested deeper than 16 levels"),
        (
            "x".repeat(MAX_BYTES + 1),
            "the template is longer than 4096 bytes",
        ),
        (
            r#"{{ printf "%99999999999999999999d" 1 }}"#.to_owned(),
            "is more than 4096",
        ),
        (
            r#"{{ printf "%4096d%d" 1 1 }}"#.to_owned(),
            "the value is longer than 4096 bytes",
        ),
        (
            r#"{{ printf "%4096d" 1 }}x"#.to_owned(),
            "the result is longer than 4096 bytes",
        ),
        (
            "{{ $x := .A }}".to_owned() + &"{{ $x = print $x $x }}".repeat(64),
            "the value is longer than 4096 bytes",
        ),
        (
            "{{ $x := .A }}".to_owned() + &"{{ $x = f $x $x }}".repeat(64),
            "the value is longer than 4096 bytes",
        ),
        (r#"{{ slice "é" 1 }}"#.to_owned(), "inside of a character"),
    ] {
        assert!(
            render(&text).unwrap_err().to_string().ends_with(error),
            "{text}"
        );
    }
}

#[test]
fn what_it_may_use() {
    let parse = |text| Template::parse(text, &["f", "g"]).unwrap();
    for text in [
        r#"{{ f "k" }}"#,
        r#"{{ "k" | f }}"#,
        r#"{{ f (print "k") }}"#,
        "{{ .A | f }}",
        r#"{{ and 0 (g (f "k")) }}"#,
    ] {
        assert!(parse(text).may_call("f", "k"), "{text}");
    }
    let plain = parse(r#"{{ f "x" }}{{ "x" | f }}{{ g "k" }}{{ .A }}"#);
    assert!(!plain.may_call("f", "k") && !plain.may_read("B"));
    let branching = parse("{{ if 0 }}{{ print $.B }}{{ end }}");
    assert!(branching.may_read("B") && !branching.inspects_values());
    assert!(parse("{{ eq 1 2 }}").inspects_values());
}

/// Templates that mostly can be read.
fn templates() -> impl Strategy<Value = String> {
    let operand = r#"\$\.A|\$\.E|\$x|-?[0-9]|true|"(é|%[-0]?([0-9]|4000)?(\.[0-9])?[svdq%]){0,3}""#;
    let command = format!("(and|or|not|eq|lt|len|slice|index|print|printf|f)( ({operand})){{1,3}}");
    let action = format!(r"\{{\{{(\$x :?= )?{command}( \({command}\))?\}}\}}");
    let choice = format!(r"\{{\{{(if|with) {command}\}}\}}{action}\{{\{{end\}}\}}");
    proptest::string::string_regex(&format!(
        r"\{{\{{\$x := \.A\}}\}}({action}|{choice}){{1,4}}"
    ))
    .unwrap()
}

proptest! {
    #[test]
    fn never_panics(text in "([{}|.\"`/*\\- \nAfé1$():=]|\\{\\{|\\}\\}|if |with |else|end){0,24}") {
        let _ = render(&text);
    }

    #[test]
    fn results_are_bounded(text in templates()) {
        prop_assert!(render(&text).unwrap_or_default().len() <= MAX_BYTES);
    }
}
