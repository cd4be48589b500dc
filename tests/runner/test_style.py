import pytest

from .style import PACKED, TOO_WIDE, UNTYPED, check_python, check_rust


@pytest.mark.parametrize(
    ("code", "advice"),
    [
        ("let (a, mut b) = (1, f(2, 3));", PACKED),
        ("let (a, b): (u8, [u8; 2]) =\n    (1, [2, 3]);", PACKED),
        ("    (self.a, *b) = (\n        ')',\n        \"(\",\n    );", PACKED),
        ("None => (a, b) = (1, 2),", PACKED),
        ("pub fn f() -> Result<(u8, Vec<u8>), String> {}", UNTYPED),
        ("pub async fn f(\n    a: u8,\n) -> std::result::Result<(), String> {}", UNTYPED),
        ("/// " + "word " * 20, TOO_WIDE),
    ],
)
def test_a_violation_in_rust_is_reported_with_its_line(code, advice):
    assert list(check_rust(f'const A: &str = r#""\n"#;\n{code}')) == [(3, advice)]


@pytest.mark.parametrize(
    "code",
    [
        "let (sender, receiver) = channel();",
        "let (a, b) = (self.split)(1, 2);",
        "let (Some(a), Some(b)) = (x, y) else { return };",
        "(a, b) == (1, 2)",
        "// let (a, b) = (1, 2);",
        "pub fn f() -> Result<BTreeMap<String, String>> {}",
        "pub fn f() {}\nfn g() -> Result<(), String> {}",
    ],
)
def test_ordinary_rust_passes(code):
    assert not list(check_rust(code))


def test_python_may_unpack_a_value_but_not_pack_assignments():
    assert list(check_python("a, b = pair\na, b = 1, 2")) == [(2, PACKED)]
