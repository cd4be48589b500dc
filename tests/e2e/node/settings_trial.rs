//! `ikada-cp run --check`.

use ikada_harness::{Node, NodeConfig, Program, program};
use std::{
    fs,
    path::Path,
    process::{Command, Output},
};

fn try_settings(dir: &Path, file: &str, env: &[(&str, &str)]) -> Output {
    fs::write(dir.join("cp.yaml"), file).unwrap();
    Command::new(program("ikada-cp").unwrap())
        .args(["run", "--check", "--config-file", "cp.yaml"])
        .current_dir(dir)
        .env_clear()
        .envs(env.iter().copied())
        .output()
        .unwrap()
}

#[tokio::test]
async fn a_trial_passes_while_a_node_has_its_ports_and_store() {
    let dir = tempfile::tempdir().unwrap();
    let cp = Node::start(dir.path(), &[], &[]).await.unwrap();

    let output = NodeConfig::bare(Program::built().unwrap(), dir.path())
        .ports(cp.ports)
        .flag("--data-dir", cp.data())
        .args(&["--check"])
        .command()
        .output()
        .unwrap();

    assert!(output.status.success(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stdout).contains("Not tried: the store"));
}

#[test]
fn a_trial_fails_where_a_start_would_and_writes_nothing() {
    let dir = tempfile::tempdir().unwrap();

    for (file, env, code) in [
        ("{}", &[][..], 0),
        ("raft: {dataDir: cp.yaml}", &[], 1),
        (
            "defaults: {resources: [{type: Mesh, name: default, mtls: {enabledBackend: none}}]}",
            &[],
            1,
        ),
        ("apiServr: {}", &[], 1),
        (
            "general: {tlsCertFile: cp.yaml, tlsKeyFile: cp.yaml}",
            &[],
            1,
        ),
        ("# See cp.env.", &[("IKADA_MODE", "global")], 0),
        ("access: {static: {viewStats: {groups: [ops]}}}", &[], 1),
        ("", &[], 1),
    ] {
        let output = try_settings(dir.path(), file, env);

        assert_eq!(
            output.status.code(),
            Some(code),
            "{file} {env:?}: {output:?}"
        );
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
