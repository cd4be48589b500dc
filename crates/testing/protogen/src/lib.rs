//! Keeps `proto/generated` equal to what `build.rs` generates from the `.proto` files.
//!
//! The generated code is committed, so that building the programs does not need the protobuf
//! compiler. `make proto` rewrites it.

#[test]
fn the_committed_code_is_up_to_date() {
    use std::{fs, path::Path};
    let committed = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../proto/generated");
    let generated: Vec<_> = fs::read_dir(env!("OUT_DIR"))
        .unwrap()
        .map(Result::unwrap)
        .collect();
    for file in &generated {
        let code = fs::read(file.path()).unwrap();
        let path = committed.join(file.file_name());
        let is_current = || fs::read(&path).is_ok_and(|text| text == code);
        if !is_current() && std::env::var_os("IKADA_WRITE_PROTO").is_some() {
            fs::write(&path, &code).unwrap();
        }
        assert!(
            is_current(),
            "{} is out of date: run `make proto`",
            path.display()
        );
    }
    assert_eq!(
        fs::read_dir(committed).unwrap().count(),
        generated.len(),
        "proto/generated has a file that nothing generates"
    );
}
