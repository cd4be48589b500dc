//! What people are shown of zones works: the demo, and the example with its commands.

use ikada_harness::{
    INSTALLED_MESH, Node, RAFT_TIMING, WAIT_LIMIT, api_url, free_port, program,
    resources::permission, shows, wait_until, workspace,
};
use std::{collections::BTreeMap, fs, path::PathBuf};
use tokio::process::Command;

async fn succeeds(command: &mut Command) -> String {
    let out = command.output().await.unwrap();
    let printed = String::from_utf8_lossy(&[out.stdout, out.stderr].concat()).into_owned();
    assert!(out.status.success(), "{command:?}: {printed}");
    printed
}

#[tokio::test]
async fn the_demo_of_zones_runs() {
    let printed = succeeds(&mut Command::new(program("demo-zones").unwrap())).await;
    assert!(
        printed.contains("from east to west meanwhile, 0 failed")
            && printed.contains("west answers"),
        "{printed}"
    );
}

fn example(file: &str) -> String {
    fs::read_to_string(
        workspace()
            .join("cluster-configs/on-prem-and-cloud")
            .join(file),
    )
    .unwrap()
}

/// The machines of the example, as folders and ports of this one.
struct Machines {
    running: BTreeMap<String, Node>,
    /// Of peers and of the sync.
    ports: BTreeMap<&'static str, (u16, u16)>,
    dir: tempfile::TempDir,
}

impl Machines {
    fn new() -> Machines {
        let dir = tempfile::tempdir().unwrap();
        let names = [
            "global-1", "global-2", "global-3", "dc-1", "dc-2", "dc-3", "cloud-1",
        ];
        names
            .iter()
            .for_each(|name| fs::create_dir_all(dir.path().join(name).join("etc/ikada")).unwrap());
        Machines {
            running: BTreeMap::new(),
            ports: names
                .map(|name| (name, (free_port().unwrap(), free_port().unwrap())))
                .into(),
            dir,
        }
    }

    fn home(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn with_local_addresses(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for (host, (peer, kds)) in &self.ports {
            for (usual, local) in [(5690, peer), (5685, kds)] {
                let address = format!("{host}.example.org:{usual}");
                text = text.replace(&address, &format!("127.0.0.1:{local}"));
            }
        }
        text
    }

    async fn start(&mut self, name: &str) {
        let home = self.home(name);
        let (peer, kds) = self.ports[name];
        let config = self.with_local_addresses(&example(&format!("{name}.yaml")));
        assert!(!config.contains("example.org"), "{config}");
        let file = home.join("etc/ikada/cp.yaml");
        fs::write(
            &file,
            config.replace("/etc/", &format!("{}/etc/", home.display())),
        )
        .unwrap();
        let env = [
            ("IKADA_RAFT_LISTEN", &*format!("127.0.0.1:{peer}")),
            ("IKADA_RAFT_NAME", name),
            ("KUMA_MULTIZONE_GLOBAL_KDS_GRPC_PORT", &kds.to_string()),
            // Only the example's files and commands decide about the mesh.
            INSTALLED_MESH,
        ];
        let env = [&env[..], &RAFT_TIMING].concat();
        self.running.insert(
            name.to_owned(),
            Node::start(&home, &env, &["--config-file", file.to_str().unwrap()])
                .await
                .unwrap(),
        );

        let unit = example("../../deploy/systemd/ikada-cp.service");
        let (_, touched) = unit.split_once("ExecStartPost=-+/bin/touch /").unwrap();
        fs::write(home.join(touched.lines().next().unwrap()), "").unwrap();
    }

    async fn run(&mut self, name: &str, line: &str) {
        if line == "systemctl enable --now ikada-cp" {
            return self.start(name).await;
        }
        let line = self.with_local_addresses(line);
        let line = line.replace(" /etc/ikada/cp.d", " etc/ikada/cp.d");
        let tools = r#"scp() { cp "$1" "../${2/:/}"; }; ikadactl() { "$IKADACTL" "$@"; }"#;
        let mut shell = Command::new("bash");
        shell
            .args([
                "-euo",
                "pipefail",
                "-c",
                &format!("{tools}; {}", line.replace("/var/lib/ikada-cp", "data")),
            ])
            .current_dir(self.home(name));
        shell.env("IKADACTL", program("ikadactl").unwrap());
        if let Some(node) = self.running.get(name) {
            shell.env("IKADA_API_URL", api_url(node));
        }
        succeeds(&mut shell).await;
    }
}

#[tokio::test]
#[ignore = "long"]
async fn on_prem_and_cloud_works_as_written() {
    let mut machines = Machines::new();
    let readme = example("../README.md");
    let (_, last_section) = readme.split_once("## On premises and in a cloud").unwrap();
    let mut on = "";
    for line in last_section.lines() {
        match line.strip_prefix("# on ") {
            Some(names) => on = names,
            None if line == "```" => on = "",
            None => {
                for name in on.split_whitespace() {
                    machines.run(name, line).await;
                }
            }
        }
    }
    assert_eq!(machines.running.len(), 7);
    for (name, cp) in &machines.running {
        shows(cp, "/meshes/default", |mesh| {
            mesh["mtls"]["enabledBackend"] == "ca-1"
        })
        .await
        .unwrap();
        shows(cp, "/meshretries", |all| {
            all["total"] == 1 && !all.to_string().contains("perTryTimeout")
        })
        .await
        .unwrap();
        let voters = if name == "cloud-1" { 1 } else { 3 };
        shows(cp, "/cluster", |status| {
            status["health"]["voters"] == voters && status["health"]["healthy"] == true
        })
        .await
        .unwrap();
    }

    for first in ["global-1", "dc-1"] {
        let mut node = machines.running.remove(first).unwrap();
        node.process.kill();

        // Without its disk, it does not create a second cluster.
        fs::remove_dir_all(node.data()).unwrap();
        node.relaunch().unwrap();
        assert!(!node.process.wait(WAIT_LIMIT).await.unwrap().success());
        assert!(node.process.output().contains("a join token is missing"));
    }
    let mut alone = machines.running.remove("cloud-1").unwrap();
    alone.process.kill();
    fs::remove_dir_all(alone.data()).unwrap();
    alone.relaunch().unwrap();
    assert!(!alone.process.wait(WAIT_LIMIT).await.unwrap().success());
    assert!(alone.process.output().contains("a join token is missing"));

    // Without the addresses, the unit's record of the first start prevents it.
    let forgotten = machines.home("cloud-1").join("etc/ikada/cp.d/create.yaml");
    fs::write(forgotten, "raft: {join: {addresses: []}}").unwrap();
    alone.relaunch().unwrap();
    assert!(!alone.process.wait(WAIT_LIMIT).await.unwrap().success());
    assert!(alone.process.output().contains("no second cluster"));

    let global = &machines.running["global-3"];
    wait_until("the global takes a write", WAIT_LIMIT, || async {
        global.api.apply(&permission("Allow")).await.is_ok()
    })
    .await
    .unwrap();
    for cp in machines.running.values() {
        shows(cp, "/meshtrafficpermissions", |all| all["total"] == 2)
            .await
            .unwrap();
    }
}
