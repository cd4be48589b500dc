//! How often the patterns of a program are compiled.

use crate::decisions::{compile, request};
use ikada_rego_evaluator::{Program, pattern_compilations};

fn module(rules: &str) -> String {
    format!("package p\npath := input.attributes.request.http.path\n{rules}")
}

fn allows(program: &mut Program, path: &str) -> bool {
    program
        .decide(&request("GET", path).0.into())
        .unwrap()
        .allowed
}

/// The result of `work`, and how many patterns it has compiled.
fn counted<T>(work: impl FnOnce() -> T) -> (T, usize) {
    let before = pattern_compilations();
    let result = work();
    (result, pattern_compilations() - before)
}

#[test]
fn a_long_table_is_compiled_once_with_its_program() {
    let globs = Vec::from_iter((0..300).map(|n| format!("/{n}/?")));
    let rules = format!("allow if {{ some it in {globs:?}; glob.match(it, [\"/\"], path) }}");

    let (mut program, at_start) = counted(|| compile(&module(&rules)));

    assert_eq!(at_start, 300);
    for _ in 0..2 {
        assert_eq!(counted(|| allows(&mut program, "/299/a")), (true, 0));
        assert_eq!(counted(|| allows(&mut program, "/other")), (false, 0));
    }
}

#[test]
fn a_constant_is_found_wherever_a_module_keeps_it() {
    for rules in [
        r#"allow if regex.match("^/a$", path)"#,
        r#"allow if glob.match("/?", null, path)"#,
        r#"allow if regex.template_match("/{a}", path, "{", "}")"#,
        r#"allow if regex.replace(path, "^/a$", "") == """#,
        r#"allow if regex.split("a", path)[0] == "/""#,
        r#"allow if regex.find_n("a", path, 1) == ["a"]"#,
        r#"allow if regex.find_all_string_submatch_n("/(a)", path, 1)[0][1] == "a""#,
        r#"allow { re_match("^/a$", path) }"#,
        r#"allow if { it := "^/a$"; regex.match(it, path) }"#,
        r#"allow if { every it in ["^/a$"] { regex.match(it, path) } }"#,
        r#"allow if count([1 | some it in {"^/a$"}; regex.match(it, path)]) == 1"#,
        "it := \"^/a$\"\nallow if regex.match(it, path)",
        "all contains \"^/a$\"\nallow if { some it in all; regex.match(it, path) }",
        "all := [{\"path\": \"^/a$\"}]\nallow if { some it in all; regex.match(it.path, path) }",
        "all := {\"GET\": [\"^/a$\"]}\n\
         allow if regex.match(all[input.attributes.request.http.method][_], path)",
        "fits(it) if regex.match(it, path)\nallow if fits(\"^/a$\")",
    ] {
        let mut program = compile(&module(rules));

        assert_eq!(counted(|| allows(&mut program, "/a")), (true, 0), "{rules}");
    }
}

#[test]
fn a_computed_pattern_is_compiled_at_its_first_use() {
    let rules = r#"allow if regex.match(concat("", ["^", path, "$"]), path)"#;
    let mut program = compile(&module(rules));

    assert_eq!(counted(|| allows(&mut program, "/a")), (true, 1));
    assert_eq!(counted(|| allows(&mut program, "/a")), (true, 0));
}

#[test]
fn patterns_beyond_the_budget_still_decide() {
    // Each is estimated at more than 4 MiB, so that at most 16 fit.
    let patterns = Vec::from_iter((0..20).map(|n| format!(r"^/{n}/\p{{Ogham}}{{0,64}}$")));
    let rules = format!("allow if {{ some it in {patterns:?}; regex.match(it, path) }}");

    let (mut program, at_start) = counted(|| compile(&module(&rules)));

    assert!((1..=16).contains(&at_start), "{at_start}");
    assert_eq!(
        counted(|| allows(&mut program, "/19/")),
        (true, 20 - at_start)
    );
    assert!(!allows(&mut program, "/20/"));
}
