//! The exit codes for usage errors, and for output that cannot be written.

use crate::support::text;
use std::process::Command;

#[test]
fn a_full_standard_error_changes_neither_the_output_nor_the_exit_status() {
    let dir = tempfile::tempdir().unwrap();
    // The first gives a warning, the second an error.
    for (resource, code, output) in [
        ("{type: Mesh, name: a, remarks: b}", 0, "type: Mesh"),
        ("{type: Nothing}", 1, ""),
    ] {
        std::fs::write(dir.path().join("r.yaml"), resource).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_ikadactl"));
        command
            .args(["--no-config", "validate", "--print", "-f", "r.yaml"])
            .current_dir(dir.path());
        let result = command
            .stderr(
                std::fs::File::options()
                    .write(true)
                    .open("/dev/full")
                    .unwrap(),
            )
            .output()
            .unwrap();
        assert!(
            result.status.code() == Some(code) && text(&result.stdout).contains(output),
            "{result:?}"
        );
    }
}

#[test]
fn a_usage_error_has_an_exit_code_that_no_result_has() {
    let wrong = [
        "why a b --methd POST",
        "--adress x why a b",
        "wyh a b",
        "diff --exit-code",
        "check --ignore nothing",
        "auth can-i --nothing",
    ];
    for (line, code) in wrong
        .map(|line| (line, 64))
        .into_iter()
        .chain([("why --help", 0), ("get --nothing", 2)])
    {
        let result = Command::new(env!("CARGO_BIN_EXE_ikadactl"))
            .arg("--no-config")
            .args(line.split(' '))
            .output()
            .unwrap();
        assert_eq!(result.status.code(), Some(code), "{line}: {result:?}");
    }
}
