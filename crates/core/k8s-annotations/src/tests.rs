use super::*;

fn with<T>(annotation: Annotation<T>, value: &str) -> Labels {
    let mut map = Labels::new();
    annotation.set(&mut map, value);
    map
}

#[test]
fn only_some_booleans_accept_enabled() {
    assert_eq!(DNS.get(&with(DNS, "enabled")).unwrap(), Some(true));
    let map = with(IGNORE, "enabled");
    assert_eq!(
        IGNORE.get(&map).unwrap_err().to_string(),
        r#"annotation "kuma.io/ignore" has wrong value "enabled""#
    );
    assert!(IGNORE.is_on(&map));
}

#[test]
fn the_range_of_a_port_for_a_resource_is_left_to_its_validation() {
    let map = with(ADMIN_PORT, "70000");
    let error = ADMIN_PORT.get(&map).unwrap_err().to_string();
    assert!(error.ends_with("value out of range"), "{error}");
    assert_eq!(ADMIN_PORT.get_u32(&map).unwrap(), Some(70000));
}

#[test]
fn the_mesh_label_wins_unless_it_is_empty() {
    let annotations = with(MESH, "second");
    assert_eq!(mesh(&with(MESH, "first"), &annotations), Some("first"));
    assert_eq!(mesh(&with(MESH, ""), &annotations), Some("second"));
}

#[test]
fn any_value_that_is_not_off_marks_a_gateway() {
    for (value, kind) in [
        ("no", None),
        ("enabled", Some(GatewayKind::Delegated)),
        ("builtin", Some(GatewayKind::Builtin)),
        ("other", Some(GatewayKind::Unknown("other"))),
    ] {
        assert_eq!(gateway_kind(&with(GATEWAY, value)), kind);
    }
}
