//! What the guard starts with. Whatever cannot be read, the application is not exposed.

use crate::{
    SSH,
    config::{self, Config, Scope},
    interception::{Interception, InterceptionStore},
};
use serde_json::json;
use std::path::PathBuf;

/// No process has this user id.
const NO_USER: u32 = u32::MAX - 1;

pub struct GuardStartup {
    pub config: Config,
    pub proxy_user: u32,
    pub interception: Option<Interception>,
}

impl GuardStartup {
    pub fn read(files: &[PathBuf], store: &mut InterceptionStore) -> anyhow::Result<GuardStartup> {
        let (config, proxy_user) = match read_config(files) {
            Ok(read) => read,
            Err(e) => return GuardStartup::without_config(&e, store),
        };

        let interception = if config.scope == Scope::Mesh {
            stored_list(store)
        } else {
            // It would be out of date if the scope changed back.
            if let Err(e) = store.forget() {
                tracing::warn!("cannot remove the stored list of the scope mesh: {e}");
            }
            None
        };
        Ok(GuardStartup {
            config,
            proxy_user,
            interception,
        })
    }

    /// Only a machine with the scope `mesh` has a stored list. DNS is left alone, because the file
    /// may have named another port for it.
    fn without_config(
        error: &anyhow::Error,
        store: &InterceptionStore,
    ) -> anyhow::Result<GuardStartup> {
        let interception = store.load().ok().flatten();
        let (layer, redirected) = match interception {
            Some(_) => (json!({"scope": "mesh"}), "the stored ports and addresses"),
            None => (
                json!({"redirect": {"inbound": {"excludePorts": [SSH]}}}),
                "all ports except 22",
            ),
        };
        tracing::error!(
            "the configuration cannot be used, so {redirected} are redirected: {error:#}"
        );

        Ok(GuardStartup {
            config: Config::of(vec![layer])?,
            proxy_user: crate::proxy_user("").unwrap_or(NO_USER),
            interception,
        })
    }
}

fn read_config(files: &[PathBuf]) -> anyhow::Result<(Config, u32)> {
    let config = Config::of(config::layers(files)?)?;
    let proxy_user = crate::proxy_user(&config.user)?;
    Ok((config, proxy_user))
}

fn stored_list(store: &InterceptionStore) -> Option<Interception> {
    store.load().unwrap_or_else(|e| {
        tracing::error!(
            "the stored list cannot be read, so all ports except 22 are redirected until the \
             sidecar runs: {e}"
        );
        Some(Interception {
            inbound_ports: (1..=u16::MAX).filter(|port| *port != SSH).collect(),
            takes_outside: true,
            ..Interception::default()
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    const DAMAGED: &str = "redirect: {inbound: [";
    const MESH: &str = "{kumaDPUser: 5678, scope: mesh}";

    fn database() -> Interception {
        Interception {
            inbound_ports: [5432].into(),
            ..Interception::default()
        }
    }

    fn start(config: &str, store: &mut InterceptionStore) -> GuardStartup {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, config).unwrap();
        GuardStartup::read(&[file.path().to_owned()], store).unwrap()
    }

    #[test]
    fn a_damaged_configuration_redirects_the_stored_list_or_else_all_but_ssh() {
        let directory = tempfile::tempdir().unwrap();
        let mut store = InterceptionStore::at(directory.path());

        let without_list = start(DAMAGED, &mut store).config;
        store.save(&database()).unwrap();
        let with_list = start(DAMAGED, &mut store);

        assert_eq!(without_list.scope, Scope::All);
        assert!(!without_list.redirect.inbound.takes(SSH));
        assert_eq!(with_list.config.scope, Scope::Mesh);
        assert_eq!(with_list.interception, Some(database()));
    }

    #[test]
    fn a_directory_that_cannot_be_listed_redirects_all_but_ssh() {
        let file = tempfile::NamedTempFile::new().unwrap();

        let startup = start(MESH, &mut InterceptionStore::at(file.path()));

        let list = startup.interception.unwrap();
        assert!(list.inbound_ports.contains(&5432));
        assert!(!list.inbound_ports.contains(&SSH));
        assert!(list.takes_outside);
    }

    #[test]
    fn the_scope_all_forgets_the_list() {
        let directory = tempfile::tempdir().unwrap();
        let mut store = InterceptionStore::at(directory.path());
        store.save(&database()).unwrap();
        assert_eq!(start(MESH, &mut store).interception, Some(database()));

        start("kumaDPUser: 5678", &mut store);

        assert_eq!(start(MESH, &mut store).interception, None);
    }
}
