//! Which references into `data` are reported as always undefined.

use ikada_model::kinds::mesh_opa::{Document, Module, Text};
use ikada_rego::OtherPackages;
use ikada_rego_evaluator::Program;

const LIBRARY: &str = r#"package lib.lists
closed := {"/admin"}
by_method.GET.paths contains "/admin"
by_user[name] := [name] if some name in ["ann"]
is_closed(path) if path in closed
broken if data.gone.x
"#;

fn deciding(rules: &str) -> Module {
    Module {
        text: format!("package p\n{rules}"),
        decides: true,
        ..Module::default()
    }
}

/// The reported paths, each after the position of its module and its line.
fn reported(module: Module) -> Vec<String> {
    let library = Module {
        text: LIBRARY.to_owned(),
        ..Module::default()
    };
    let text = module.text.clone();
    let program = Program::new(&[module, library], OtherPackages::Missing);
    let warnings = program
        .unwrap_or_else(|e| panic!("{text}: {e:?}"))
        .warnings();
    let undefined = warnings.undefined.iter();
    undefined
        .map(|it| format!("{}:{} {}", it.module, it.line, it.path))
        .collect()
}

#[test]
fn a_reference_that_no_rule_defines_is_reported_with_its_line() {
    for (rules, expected) in [
        (
            "allow := true\ndeny if input.x in data.lists.closed",
            "0:3 data.lists.closed",
        ),
        (
            "allow if not data.lib.lists.close[input.x]",
            "0:2 data.lib.lists.close",
        ),
        (
            "import data.lists\nallow if lists.open",
            "0:3 data.lists.open",
        ),
        (
            "import data.lib.list as l\nallow if l.open",
            "0:3 data.lib.list.open",
        ),
        ("allow if data.lists[input.x].open", "0:2 data.lists"),
        (
            "allow if data.lib.lists.by_method.PUT",
            "0:2 data.lib.lists.by_method.PUT",
        ),
        ("allow if data.p.helper", "0:2 data.p.helper"),
        ("allow if f(1)\nf(x) if data.lists[x]", "0:3 data.lists"),
        ("allow if count([1 | data.lists[_]]) == 0", "0:2 data.lists"),
        (
            "allow if { every x in input.x { data.lists[x] } }",
            "0:2 data.lists",
        ),
        (
            "allow := false if input.x else := data.open",
            "0:2 data.open",
        ),
        ("allow.allowed := data.open", "0:2 data.open"),
        ("allow if data.lib.lists.broken", "1:6 data.gone.x"),
        ("allow if data.open with data.other as 1", "0:2 data.open"),
    ] {
        assert_eq!(reported(deciding(rules)), [expected], "{rules}");
    }
}

#[test]
fn a_reference_that_can_be_defined_is_not_reported() {
    for rules in [
        "allow if input.x in data.lib.lists.closed",
        "import data.lib\nallow if lib.lists.closed[input.x]",
        "import data.lib.lists.closed as shut\nallow if shut[input.x]",
        "import data.lib.lists\nallow if lists.is_closed(input.x)",
        "import data.unused\nallow := true",
        "allow if data.lib.lists.is_closed(input.x)",
        "allow if data.lib.lists.by_method.GET.paths[input.x]",
        "allow if data.lib.lists.by_method[input.method].paths[input.x]",
        "allow if data.lib.lists.by_user.ann[0]",
        "allow if data[input.x].lists.closed",
        r#"allow if data["lib"]["lists"].closed"#,
        "allow if { some name; data.lib[name].closed }",
        "a.b.c := true\nallow if { a.b.c; data.p.a.b }",
        "a[key].c := true if some key in input.x\nallow if data.p.a.any.c",
        "default open := false\nallow if data.p.open",
        "open if data.lists.open\nallow if open with data.lists as {\"open\": true}",
        "open if data.lists.open\nallow if open with data.lists.open as true",
        "open if data.lists[_]\nallow if open with data.lists.a as true",
        "open if data.lists.open\nallow if open with data as {\"lists\": {\"open\": true}}",
        "f(_) := false\nallow if f(1) with f as true",
        "f(_) := false\nallow if f(1) with data.p.f as data.lib.lists.is_closed",
        "allow := true\nunused if data.lists.open",
    ] {
        assert_eq!(reported(deciding(rules)), [""; 0], "{rules}");
    }
}

#[test]
fn a_rule_deny_that_does_not_decide_is_not_reported() {
    let legacy = Module {
        ignores_deny: true,
        ..deciding("allow := true\ndeny if data.lists.closed")
    };
    assert_eq!(reported(legacy), [""; 0]);
}

#[test]
fn the_report_quotes_nothing_of_a_secret() {
    let module = Module {
        secret: Some(Text {
            name: "gate".to_owned(),
            inline_string: "package p\nallow if data.keys.hush".to_owned(),
        }),
        decides: true,
        ..Module::default()
    };
    let document = Document {
        modules: vec![module],
        ..Document::default()
    };

    let report = ikada_rego::check(&document, false).unwrap().concat();

    assert!(
        report.ends_with("line 2, refers to a document in data"),
        "{report}"
    );
    assert!(!report.contains("hush"), "{report}");
}
