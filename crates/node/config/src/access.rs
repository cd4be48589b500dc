//! The settings of RBAC, the audit log and OIDC.

use super::{load::Values, shared::AUDIT_BACKENDS};
use anyhow::{Context, Result, bail};
use ikada_access::{
    audit::{AuditOptions, FileBackend, Rotation},
    lifetimes::{Lifetimes, Limit},
    login::{ClientAuth, OidcOptions, Provider},
    rbac::Rbac,
    users::StaticAccess,
};
use ikada_model::Kind;
use serde::Deserialize;
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

/// The audit log of a node that `ikada-cp init` or `join` has set up.
pub const AUDIT_LOG: &str = "/var/log/ikada-cp/audit.log";

/// Access control beyond Kuma's static lists.
#[derive(Clone, Debug)]
pub struct AccessControl {
    /// `access.type` is `rbac`.
    pub uses_rbac: bool,
    /// `access.rbac`.
    pub rbac: Rbac,
    /// `access.audit`.
    pub audit: AuditOptions,
    /// The operator has named no audit file, so it is in the data directory.
    pub is_audit_in_data_dir: bool,
    /// `access.tokens`.
    pub token_lifetimes: Lifetimes,
    /// `apiServer.authn.oidc`, if it has an issuer.
    pub oidc: Option<Arc<Provider>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Backend {
    #[serde(rename = "type")]
    kind: String,
    file: BackendFile,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BackendFile {
    path: PathBuf,
    #[serde(default)]
    rotation: BackendRotation,
}

#[derive(Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct BackendRotation {
    enabled: bool,
    max_retained_files: usize,
    max_size_mb: u32,
    max_age_days: u32,
}

impl Default for BackendRotation {
    fn default() -> Self {
        BackendRotation {
            enabled: false,
            max_retained_files: 10,
            max_size_mb: 100,
            max_age_days: 30,
        }
    }
}

fn backend(item: &serde_json::Value) -> Result<FileBackend> {
    let Backend {
        kind,
        file: BackendFile { path, rotation },
    } = Backend::deserialize(item)?;
    if kind != "file" {
        bail!("the type {kind:?} is not supported, use \"file\"");
    }
    if rotation.enabled && rotation.max_size_mb == 0 {
        bail!("rotation.maxSizeMb must be at least 1");
    }
    let rotation = rotation.enabled.then(|| Rotation {
        max_bytes: u64::from(rotation.max_size_mb) << 20,
        max_files: Some(rotation.max_retained_files).filter(|count| *count > 0),
        max_age: Some(Duration::from_secs(
            u64::from(rotation.max_age_days) * 86_400,
        ))
        .filter(|age| !age.is_zero()),
    });
    Ok(FileBackend { path, rotation })
}

/// The files take at most 240 MiB.
fn default_backend(data_dir: &Path) -> FileBackend {
    FileBackend {
        path: data_dir.join(ikada_store::AUDIT_DIR).join("audit.log"),
        rotation: Some(Rotation {
            max_bytes: 20 << 20,
            max_files: Some(10),
            max_age: Some(Duration::from_secs(90 * 86_400)),
        }),
    }
}

fn audit(v: &Values, data_dir: &Path) -> Result<AuditOptions> {
    const KEY: &str = AUDIT_BACKENDS;
    let mut backends: Vec<FileBackend> = Vec::new();
    if !v.is_set(KEY) {
        backends.push(default_backend(data_dir));
    }
    for (i, item) in v.items(KEY).iter().enumerate() {
        let next = backend(item).with_context(|| format!("{KEY}[{i}]{}", v.origin(KEY)))?;
        if backends.iter().any(|earlier| earlier.path == next.path) {
            bail!(
                "{KEY}{}: {} is listed twice",
                v.origin(KEY),
                next.path.display()
            );
        }
        backends.push(next);
    }
    let insights = || {
        Kind::all()
            .filter(|kind| kind.descriptor().insight)
            .map(|kind| kind.name().to_owned())
            .collect()
    };
    Ok(AuditOptions {
        skip_default_types: v
            .list("access.audit.skipDefaultTypes")
            .unwrap_or_else(insights),
        backends,
    })
}

fn limit(v: &Values, key: &str) -> Result<Limit> {
    let limit = v.duration(key)?;
    if !limit.is_zero() && limit < Duration::from_secs(1) {
        bail!(
            "{key}{} must be at least 1s, or 0s for no limit",
            v.origin(key)
        );
    }
    Ok(Limit(limit))
}

fn rbac(v: &Values) -> Result<Rbac> {
    let rbac = Rbac {
        restrict_reads: v.flag("access.rbac.restrictReads"),
        default_users: v
            .list("access.rbac.defaultAdminRoleUsers")
            .unwrap_or_default(),
        default_groups: v
            .list("access.rbac.defaultAdminRoleGroups")
            .unwrap_or_else(|| Rbac::default().default_groups),
        skip_defaults: v.flag("access.rbac.skipDefaultAdminRoleCreation"),
        ..Rbac::default()
    };
    if rbac.default_users.is_empty() && rbac.default_groups.is_empty() {
        bail!(
            "access.rbac.defaultAdminRoleGroups and access.rbac.defaultAdminRoleUsers are both \
             empty: nobody could create the first role"
        );
    }
    Ok(rbac)
}

fn oidc(v: &Values) -> Result<Option<Arc<Provider>>> {
    let key = |name: &str| format!("apiServer.authn.oidc.{name}");
    let (issuer, client_id) = match (v.optional(&key("issuer")), v.optional(&key("clientId"))) {
        (None, None) => return Ok(None),
        (Some(issuer), Some(client_id)) => (issuer, client_id),
        _ => bail!(
            "{} and {} must be set together",
            key("issuer"),
            key("clientId")
        ),
    };
    let file = |name: &str| {
        let read = |path: String| {
            ikada_fs::read_text(path.as_ref())
                .with_context(|| format!("{}: cannot read {path}", key(name)))
        };
        v.optional(&key(name)).map(read).transpose()
    };
    let mut scopes = v
        .list(&key("scopes"))
        .unwrap_or_else(|| vec!["email".to_owned(), "profile".to_owned()]);
    if !scopes.iter().any(|scope| scope == "openid") {
        scopes.insert(0, "openid".to_owned());
    }
    let client_auth = match v.text(&key("clientAuthMethod")).as_str() {
        "" => None,
        "client_secret_basic" => Some(ClientAuth::Basic),
        "client_secret_post" => Some(ClientAuth::Post),
        other => bail!(
            "{}: {other:?} is not supported, use \"client_secret_basic\" or \"client_secret_post\"",
            key("clientAuthMethod")
        ),
    };
    let mut required_claims = BTreeMap::<String, Vec<String>>::new();
    for item in v.list(&key("requiredClaims")).unwrap_or_default() {
        let Some((claim, value)) = item
            .split_once('=')
            .filter(|(claim, value)| !claim.is_empty() && !value.is_empty())
        else {
            bail!(
                "{}{}: {item:?} must have the form CLAIM=VALUE",
                key("requiredClaims"),
                v.origin(&key("requiredClaims"))
            );
        };
        required_claims
            .entry(claim.to_owned())
            .or_default()
            .push(value.to_owned());
    }
    let options = OidcOptions {
        issuer,
        client_id,
        client_secret: file("clientSecretFile")?.map(|secret| secret.trim().to_owned()),
        client_auth,
        ca_pem: file("caFile")?,
        scopes,
        bearer_tokens: v.flag(&key("bearerTokens")),
        audiences: v.list(&key("audiences")).unwrap_or_default(),
        authorized_parties: v.list(&key("authorizedParties")).unwrap_or_default(),
        required_claims,
        required_groups: v.list(&key("requiredGroups")).unwrap_or_default(),
        username_claim: v.text(&key("usernameClaim")),
        username_prefix: v.text(&key("usernamePrefix")),
        groups_claim: v.text(&key("groupsClaim")),
        groups_prefix: v.text(&key("groupsPrefix")),
        session_lifetime: v.duration(&key("sessionLifetime"))?,
    };
    if let Some(group) = options
        .required_groups
        .iter()
        .find(|group| !group.starts_with(&options.groups_prefix))
    {
        bail!(
            "{}: {group:?} must begin with the groupsPrefix {:?}, as it does in a binding",
            key("requiredGroups"),
            options.groups_prefix
        );
    }
    if options.session_lifetime < Duration::from_secs(1) {
        bail!(
            "{}{} must be at least 1s",
            key("sessionLifetime"),
            v.origin(&key("sessionLifetime"))
        );
    }
    Ok(Some(Arc::new(Provider::new(options).with_context(
        || format!("{}{}", key("issuer"), v.origin(&key("issuer"))),
    )?)))
}

impl AccessControl {
    pub(super) fn read(
        v: &mut Values,
        lists: &StaticAccess,
        data_dir: &Path,
    ) -> Result<AccessControl> {
        // Roles would give the administrators' group back what a list has taken from it.
        if !v.is_set("access.type") && *lists != StaticAccess::default() {
            bail!(
                "access.static has lists of your own, which roles would ignore: set access.type \
                 to \"static\" to keep them, or to \"rbac\" to use roles"
            );
        }

        let uses_rbac = match v.text("access.type").as_str() {
            "static" => false,
            "rbac" => true,
            other => bail!(
                "access.type{}: {other:?} is not supported, use \"static\" or \"rbac\"",
                v.origin("access.type")
            ),
        };
        let token_lifetimes = Lifetimes {
            valid_for: limit(v, "access.tokens.maxValidFor")?,
            renew_for: limit(v, "access.tokens.maxRenewFor")?,
        };
        let access = AccessControl {
            uses_rbac,
            rbac: rbac(v)?,
            audit: audit(v, data_dir)?,
            is_audit_in_data_dir: !v.is_set(AUDIT_BACKENDS),
            token_lifetimes,
            oidc: oidc(v)?,
        };
        if !uses_rbac && access.rbac.restrict_reads {
            v.warnings.push(
                "access.rbac.restrictReads has no effect, because access.type is \"static\""
                    .to_owned(),
            );
        }
        if !uses_rbac && access.oidc.is_some() {
            let warning = "access.type is \"static\", so every user of the OIDC provider may \
                           change policies: set it to \"rbac\" to use roles";
            v.warnings.push(warning.to_owned());
        }
        Ok(access)
    }
}

#[cfg(test)]
mod tests {
    use crate::{Config, Flags};
    use anyhow::Result;

    fn load(yaml: &str, env: &[(&str, &str)]) -> Result<Config> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), yaml).unwrap();
        Ok(Config::load(
            Some(file.path()),
            env.iter()
                .map(|(name, value)| (name.to_string(), value.to_string())),
            &Flags::default(),
        )?
        .0)
    }

    #[test]
    fn the_access_settings_of_kong_mesh_are_read() {
        let yaml = "access: {type: rbac}\nkmesh: {access: {audit: {backends: [{type: file, file: \
                    {path: a.log, rotation: {enabled: true, maxSizeMb: 2, maxAgeDays: 0}}}]}}}";
        let access = load(
            yaml,
            &[("KMESH_ACCESS_RBAC_DEFAULT_ADMIN_ROLE_GROUPS", "ops,sre")],
        )
        .unwrap()
        .access_control;
        assert!(access.uses_rbac && access.rbac.default_groups == ["ops", "sre"]);
        let rotation = access.audit.backends[0].rotation.unwrap();
        assert_eq!(
            (rotation.max_bytes, rotation.max_files, rotation.max_age),
            (2 << 20, Some(10), None)
        );
        assert_eq!(access.audit.skip_default_types.len(), 6);
    }

    #[test]
    fn a_required_claim_may_have_several_values() {
        let yaml = "apiServer: {authn: {oidc: {issuer: 'http://localhost', clientId: a, \
                    bearerTokens: false, requiredClaims: [hd=x, hd=y=z]}}}";
        let provider = load(yaml, &[]).unwrap().access_control.oidc.unwrap();
        assert_eq!(provider.options().required_claims["hd"], ["x", "y=z"]);
        assert!(!provider.options().bearer_tokens);
    }

    #[test]
    fn unusable_access_settings_stop_the_start() {
        for (yaml, said) in [
            (
                "access: {audit: {backends: [{type: s3, file: {path: a}}]}}",
                "use \"file\"",
            ),
            (
                "access: {audit: {backends: [{type: file, file: {path: a, rotate: {}}}]}}",
                "unknown field `rotate`",
            ),
            ("access: {rbac: {defaultAdminRoleGroups: []}}", "both empty"),
            (
                "access: {static: {adminResources: {groups: [ops]}}}",
                "set access.type to \"static\" to keep them",
            ),
            (
                "apiServer: {authn: {oidc: {issuer: 'https://id.example.com'}}}",
                "must be set together",
            ),
            (
                "apiServer: {authn: {oidc: {issuer: 'http://id.example.com', clientId: a}}}",
                "must begin with https://",
            ),
            (
                "apiServer: {authn: {oidc: {issuer: 'http://localhost', clientId: a, \
                 requiredClaims: [hd]}}}",
                "CLAIM=VALUE",
            ),
            (
                "apiServer: {authn: {oidc: {issuer: 'http://localhost', clientId: a, \
                 clientAuthMethod: post}}}",
                "client_secret_post",
            ),
            (
                "apiServer: {authn: {oidc: {issuer: 'http://localhost', clientId: a, \
                 requiredGroups: [a], groupsPrefix: b}}}",
                "groupsPrefix",
            ),
        ] {
            let error = format!("{:#}", load(yaml, &[]).unwrap_err());
            assert!(error.contains(said), "{yaml}: {error}");
        }
    }

    #[test]
    fn access_is_by_rbac_on_all_nodes_if_one_has_it() {
        let strict = load("access: {type: rbac, rbac: {restrictReads: true}}", &[]).unwrap();
        let merged = load("access: {type: static}", &[])
            .unwrap()
            .strictest(&[&strict.shared_values()])
            .access_control;
        assert!(merged.uses_rbac && merged.rbac.restrict_reads);
    }
}
