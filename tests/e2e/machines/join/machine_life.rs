//! What happens to a machine after it has joined: failed upgrades, damaged files, copies and new
//! addresses.

use super::*;
use ikada_harness::{
    Wait,
    machines::{HUB, Machine, in_own_network, shared_directory},
};

const RELOAD: &str = "ikada-dp reload --work-dir run/ikada-dp-web";
const SHOW: &str = "ikadactl get dataplane web-1 -o json";

impl Host {
    /// Installs an Envoy that runs a shell command first whenever it is to serve. That command
    /// finds the real one in `$envoy`.
    pub(super) fn install_envoy(&self, first: &str) -> Result<()> {
        let script = format!(
            "#!/bin/sh\nenvoy='{}'\ncase \"$*\" in *--restart-epoch*) {first};; esac\nexec \
             \"$envoy\" \"$@\"\n",
            envoy().display()
        );
        let new = self.root.join("envoy.new");
        fs::write(&new, script)?;
        fs::set_permissions(&new, fs::Permissions::from_mode(0o755))?;
        Ok(fs::rename(new, self.root.join("envoy"))?)
    }

    /// The restart epoch of the Envoy that answers on the admin socket of `web`.
    async fn epoch(&self) -> Option<u64> {
        let mut admin = tokio::net::UnixStream::connect(
            self.root.join("run/ikada-dp-web/kuma-envoy-admin.sock"),
        )
        .await
        .ok()?;
        let request = b"GET /stats?filter=server.hot_restart_epoch HTTP/1.1\r\n\
                        host: admin\r\nconnection: close\r\n\r\n";
        admin.write_all(request).await.ok()?;
        let mut answer = String::new();
        admin.read_to_string(&mut answer).await.ok()?;
        answer.split_once("epoch: ")?.1.lines().next()?.parse().ok()
    }

    async fn shows(&self, line: &str, wanted: &str) -> Result<()> {
        let is_shown = || async {
            self.run(line)
                .await
                .is_ok_and(|printed| printed.stdout.contains(wanted))
        };
        Wait::new(&format!("{line} shows {wanted}"), TIMEOUT)
            .every(Duration::from_millis(200))
            .until(is_shown)
            .await
            .map(drop)
    }
}

#[tokio::test]
async fn the_old_envoy_serves_until_a_new_one_has_accepted_everything() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mesh = Mesh::start(dir.path(), "").await?;
    let server = &mesh.server;
    let log = || mesh.server.read("var/log/ikada-dp@web.service.log");
    let mut connection = TcpStream::connect(("127.0.0.1", mesh.port)).await?;
    request_on(&mut connection).await?;
    let reloads = async {
        fs::remove_file(server.root.join("envoy"))?;
        symlink("/bin/true", server.root.join("envoy"))?;
        server.fails(RELOAD, "runs as before").await;
        // It dies when it has taken the listening sockets, and has begun to load its configuration.
        let started = "until [ -S run/ikada-dp-web/kuma-next-admin.sock ]; do sleep 0.05; done";
        server.install_envoy(&format!(
            "(cd '{}'; {started}; kill -9 $$) & :",
            server.root.display()
        ))?;
        server.fails(RELOAD, "the new Envoy exited").await;
        server.install_envoy("exec sleep 600")?;
        // This lasts longer than the control plane keeps the Dataplane of a proxy without a stream.
        server
            .fails(&format!("{RELOAD} --timeout 15s"), "runs as before")
            .await;

        // Envoy keeps the cluster that it has, and a new one would have none.
        server.install_envoy(":")?;
        let patch = json!({
            "cluster": {
                "operation": "Patch",
                "match": {"origin": "inbound"},
                "value": "{transportSocket: {name: unknown}}",
            },
        });
        let spec = json!({
            "targetRef": {"kind": "Dataplane", "name": "web-1"},
            "default": {"appendModifications": [patch]},
        });
        mesh.node
            .apply(json!({
                "type": "MeshProxyPatch",
                "mesh": "default",
                "name": "broken",
                "spec": spec,
            }))
            .await?;
        wait_until("the old Envoy gets updates again", TIMEOUT, || async {
            log().contains("Error adding/updating cluster")
        })
        .await?;
        // Nobody sees an edit whose reload fails.
        let definition = server.read("etc/ikada/dp/web.yaml");
        let outbound = free_port()?;
        let add_outbound = |port: u16| {
            let added = format!(
                "networking:\n  outbound: [{{port: {port}, backendRef: {{kind: MeshService, name: \
                 app, port: 80}}}}]\n"
            );
            fs::write(
                server.root.join("etc/ikada/dp/web.yaml"),
                definition.replace("networking:\n", &added),
            )
        };
        let registered = mesh.node.run(SHOW).await?.stdout;
        add_outbound(mesh.port)?;
        server
            .fails(RELOAD, &format!("cannot listen on 127.0.0.1:{}", mesh.port))
            .await;
        add_outbound(outbound)?;
        server
            .fails(RELOAD, "rejected clusters that the old one serves")
            .await;
        assert_eq!(mesh.node.run(SHOW).await?.stdout, registered);
        assert_eq!(server.epoch().await, Some(0));

        mesh.node
            .run("ikadactl delete meshproxypatch broken")
            .await?;
        fs::write(
            server.root.join("etc/ikada/dp/web.yaml"),
            definition.replace("kuma.io/service: web", "kuma.io/service: other"),
        )?;
        server
            .fails(RELOAD, "has refused the new Envoy: authentication failed")
            .await;
        assert_eq!(mesh.node.run(SHOW).await?.stdout, registered);

        add_outbound(outbound)?;
        server.run(RELOAD).await?;
        assert_eq!(server.epoch().await, Some(1));
        mesh.node.shows(SHOW, &format!(": {outbound}")).await?;
        mesh.client
            .run("ikada-dp reload --work-dir run/ikada-dp-app")
            .await
            .map(drop)
    };
    let requests = async {
        loop {
            assert_eq!(
                get(mesh.port, "/")
                    .await
                    .expect("a new connection during the reloads")
                    .app,
                "web"
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        reloaded = reloads => reloaded.with_context(log)?,
        () = requests => {}
    }
    let pid = server
        .read("run/ikada-dp@web.service.pid")
        .lines()
        .next()
        .context("no process id")?
        .to_owned();
    assert!(
        fs::read_to_string(format!("/proc/{pid}/cmdline"))?.contains("--reload-step=resume"),
        "ikada-dp was not replaced"
    );

    // A later crash of the new Envoy does not take the old one's connections either.
    let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"))?;
    kill(
        Pid::from_raw(
            children
                .split_whitespace()
                .last()
                .context("no Envoy")?
                .parse()?,
        ),
        Signal::SIGKILL,
    )?;
    wait_until("another Envoy", TIMEOUT, || async {
        log().contains("started once more") && server.epoch().await == Some(1)
    })
    .await
    .with_context(log)?;
    mesh.until_requests(true).await?;
    // Only the new Envoy gets this change, so new connections show that it serves them.
    mesh.node
        .run("ikadactl delete meshtrafficpermission allow-mesh")
        .await?;
    mesh.until_requests(false).await?;
    request_on(&mut connection).await
}

#[tokio::test]
async fn joining_again_repairs_what_the_control_plane_does_not_accept() -> Result<()> {
    init();
    let dir = tempfile::tempdir()?;
    let node = Host::new(dir.path(), "cp-1")?;
    let host = Host::new(dir.path(), "web-1")?;
    node.run("ikada-cp init").await?;
    let token = node
        .run(&format!("ikadactl enroll web --port {}", free_port()?))
        .await?
        .stdout;
    let join = |name: &str| {
        format!(
            "ikada-dp join {token} --name {name} --address 127.0.0.1 --service-port 1 --timeout \
             100s"
        )
    };
    host.run(&join("web-1")).await?;
    let token_file = "etc/ikada/dp/web.token";
    let ca_file = "etc/ikada/dp/web.ca.pem";
    let renewed_file = "var/lib/ikada-dp/web/token";
    let good = host.read(token_file);
    let ca = host.read(ca_file);
    // The claims of a token that has lost its end are still right.
    fs::write(host.root.join(token_file), &good[..good.len() - 20])?;
    fs::write(host.root.join(ca_file), &ca[..ca.len() / 2])?;
    fs::write(host.root.join(renewed_file), [0xff, 0, 0xfe])?;
    host.run(&join("web-1")).await?;
    assert!(
        host.read(token_file).len() == good.len()
            && host.read(ca_file) == ca
            && !host.root.join(renewed_file).exists()
    );
    host.run(&join("web-2")).await?;
    let claims = unverified_claims(&host.read(token_file)).context("no claims")?;
    assert_eq!(claims["Name"], "web-2");

    let revoked = STANDARD.encode(claims["jti"].as_str().context("no id")?);
    node.apply(json!({
        "type": "Secret",
        "mesh": "default",
        "name": "dataplane-token-revocations-default",
        "data": revoked,
    }))
    .await?;
    host.fails(&join("web-2"), "token is revoked").await;
    Ok(())
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_copy_gets_a_name_of_its_own_and_a_readdressed_machine_keeps_its_name() -> Result<()> {
    if !in_own_network()? {
        return Ok(());
    }
    init();
    let dir = shared_directory(&envoy())?;
    let node = Host::new(dir.path(), "cp-1")?;
    node.run("ikada-cp init").await?;
    let address = format!("https://{HUB}:{}", node.variables["KUMA_DP_SERVER_PORT"]);
    let token = node
        .run(&format!(
            "ikadactl enroll db --port 5432 --protocol tcp --cp-address {address}"
        ))
        .await?
        .stdout;
    let disks = [
        Host::new(dir.path(), "a")?,
        Host::new(dir.path(), "b")?,
        Host::new(dir.path(), "c")?,
    ];
    let machines = [
        Machine::start(dir.path(), "a", 2).await?,
        Machine::start(dir.path(), "b", 3).await?,
        Machine::start(dir.path(), "c", 4).await?,
    ];
    let boot = |n: usize| {
        let flags = format!(
            "--root {0} --binary-path {0}/envoy --name db-1 --service-port 1 --timeout 100s",
            disks[n].root.display()
        );
        machines[n].run(&format!(
            "KUMA_DATAPLANE_RUNTIME_CONCURRENCY=1 ikada-dp join {token} {flags} 2>&1"
        ))
    };
    let name_in = |printed: String| {
        printed
            .rsplit("The proxy ")
            .next()
            .and_then(|rest| rest.split(' ').next())
            .unwrap_or_default()
            .to_owned()
    };
    let has_address = async |name: &str, address: &str| {
        node.shows(
            &format!("ikadactl get dataplane {name} -o json"),
            &format!("\"{address}\""),
        )
        .await
    };
    assert_eq!(name_in(boot(0)?), "db-1");

    // The first copy has a new host name and address. The second differs only in its address.
    machines[1].run("cp -a a/etc a/var b/")?;
    machines[2].run("cp -a a/etc a/var c/; echo a > /proc/sys/kernel/hostname")?;
    let copies = [name_in(boot(1)?), name_in(boot(2)?)];
    assert!(
        copies.iter().all(|name| name.starts_with("db-1-clone-")) && copies[0] != copies[1],
        "{copies:?}"
    );
    for (name, address) in [
        ("db-1", "10.77.0.2"),
        (&copies[0], "10.77.0.3"),
        (&copies[1], "10.77.0.4"),
    ] {
        has_address(name, address).await?;
    }
    assert!(
        !disks[0]
            .read("var/log/ikada-dp@db.service.log")
            .contains("no xDS stream"),
        "the original was disturbed"
    );

    // The original gets a new address while it runs, and a copy while it is off.
    machines[0]
        .run("ip address del 10.77.0.2/24 dev eth0; ip address add 10.77.0.12/24 dev eth0")?;
    disks[1].kill_all();
    machines[1]
        .run("ip address del 10.77.0.3/24 dev eth0; ip address add 10.77.0.13/24 dev eth0")?;
    // The other copy gets one while its Envoy cannot hot restart.
    disks[2].install_envoy(r#"case "$*" in *"--restart-epoch 0"*) ;; *) exit 1;; esac"#)?;
    machines[2]
        .run("ip address del 10.77.0.4/24 dev eth0; ip address add 10.77.0.14/24 dev eth0")?;
    assert_eq!(name_in(boot(1)?), copies[0]);
    has_address(&copies[1], "10.77.0.14").await?;
    has_address(&copies[0], "10.77.0.13").await?;
    has_address("db-1", "10.77.0.12").await?;
    wait_until("the inbound at the new address", TIMEOUT, || async {
        TcpStream::connect("10.77.0.12:5432").await.is_ok()
    })
    .await
    .map(drop)
}
