//! The parts of `ikada-dp` that Envoy asks about a request. They run in this process, on the
//! sockets of each proxy's work directory.

use super::layout::{LIMITER, PROXIES};
use ikada_dp_common::dynamic::Source;
use ikada_dp_opa::Authorizer;
use ikada_model::kinds::{mesh_global_rate_limit, mesh_opa};
use ikada_rate_limit::Limiter;
use std::{fs, path::Path, sync::Arc, time::Duration};
use tokio::{
    net::UnixListener,
    runtime::{Builder, Runtime},
};

/// The services stop, and lose their counters and modules, when this is dropped.
pub struct Services {
    _runtime: Runtime,
}

fn listen(work_dir: &Path, name: &str) -> UnixListener {
    let path = work_dir.join(format!("{name}.sock"));
    fs::create_dir_all(work_dir).unwrap();
    fs::remove_file(&path).ok();
    UnixListener::bind(path).unwrap()
}

impl Services {
    pub fn start(dir: &Path) -> Services {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            for name in PROXIES {
                let work_dir = dir.join(name);
                // The first request fetches the modules, and they do not change afterwards.
                let authorizer = Authorizer::new(Source {
                    socket: work_dir.join("kuma-mesh-metric-config.sock"),
                    interval: Duration::from_secs(3600),
                });
                tokio::spawn(authorizer.run(listen(&work_dir, mesh_opa::SOCKET)));
            }
            let listener = listen(&dir.join(LIMITER), mesh_global_rate_limit::SOCKET);
            let limiter = Arc::new(Limiter::new(None));
            tokio::spawn(async move { ikada_rate_limit::serve(limiter, &listener).await });
        });
        Services { _runtime: runtime }
    }
}
