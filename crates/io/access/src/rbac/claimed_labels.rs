//! Checks the labels and tags that a narrow role puts on a resource or into a token.
//!
//! Two sorts are not the writer's to choose: those that Ikada interprets, and those from which a
//! MeshIdentity derives a SPIFFE ID. An administrator allows one by naming it in the role.

use super::{Denial, Rights, Scope, conditions::glob};
use ikada_model::{
    Dataplane, Kind, Resource,
    kinds::{
        access::{Access, Qualifier},
        mesh_identity::{MeshIdentity, issuing_specs},
    },
    labels::{self, Setter},
};
use ikada_pki::token::DataplaneClaims;
use std::collections::BTreeSet;

/// Names of labels or tags, each with its value.
type Pairs<'a> = BTreeSet<(&'a str, &'a str)>;

fn labels_of(resource: &Resource) -> Pairs<'_> {
    resource
        .labels
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()))
        .collect()
}

/// The tags of a Dataplane, which become names in its certificate.
fn tags_of(resource: &Resource) -> Pairs<'_> {
    let Some(dataplane) = resource.view::<Dataplane>() else {
        return Pairs::new();
    };
    let networking = &dataplane.networking;
    let of_inbounds = networking.inbound.iter().map(|inbound| &inbound.tags);
    of_inbounds
        .chain(networking.gateway.iter().map(|gateway| &gateway.tags))
        .flatten()
        .map(|(name, value)| (name.as_str(), value.as_str()))
        .collect()
}

/// What a write adds. A team can therefore edit a resource that an administrator has labelled.
fn added<'a>(
    stored: Option<&'a Resource>,
    new: &'a Resource,
    pairs: impl Fn(&'a Resource) -> Pairs<'a>,
) -> Pairs<'a> {
    &pairs(new) - &stored.map(&pairs).unwrap_or_default()
}

/// Whether any writer may give a resource this label.
fn is_free(resource: &Resource, name: &str, value: &str) -> bool {
    match name {
        labels::MESH => !resource.kind().is_mesh_scoped() || value == resource.mesh(),
        labels::ENV => value == "universal",
        // Admission does not check the zone of a proxy that claims to come from the global.
        labels::ORIGIN => value == "zone" || !resource.kind().descriptor().is_proxy(),
        // Admission overwrites or checks the other computed labels.
        _ => matches!(
            Setter::of(name, value),
            Setter::Writer | Setter::ControlPlane
        ),
    }
}

fn reserved(name: &str, value: &str) -> Denial {
    Denial::ReservedLabel {
        name: name.to_owned(),
        value: value.to_owned(),
    }
}

impl Rights<'_> {
    /// Whether a condition for the user's Dataplanes or tokens names this value.
    fn is_named_by_a_role(&self, mesh: &str, name: &str, value: &str) -> bool {
        let dataplanes = Scope {
            kind: Kind::Dataplane,
            mesh: Some(mesh),
            name: None,
        };
        let in_selector = |condition: &Qualifier| {
            let pattern = condition.selectors.as_ref().and_then(|s| s.tags.get(name));
            pattern.is_some_and(|pattern| glob(pattern, value))
        };
        let in_token = |condition: &Qualifier| {
            condition
                .dp_token
                .iter()
                .flat_map(|token| token.tags.iter().chain(&token.labels))
                .any(|tag| tag.name == name && (tag.value == "*" || tag.value == value))
        };
        let conditions = |access| {
            self.grants_in(access, dataplanes)
                .flat_map(|grant| &grant.when)
        };
        conditions(Access::Create)
            .chain(conditions(Access::Update))
            .any(in_selector)
            || conditions(Access::GenerateDataplaneToken).any(in_token)
    }

    fn identities(&self, mesh: &str) -> Vec<MeshIdentity> {
        self.world
            .list_in(Kind::MeshIdentity, mesh)
            .flat_map(|identity| issuing_specs(identity))
            .collect()
    }

    /// Checks a label that decides an identity. The name of the team's own service or workload is
    /// allowed as the value of an ordinary label.
    fn check_identity_label(&self, mesh: &str, name: &str, value: &str) -> Result<(), Denial> {
        let is_named = |name: &str| self.is_named_by_a_role(mesh, name, value);
        let is_allowed = match Setter::of(name, value) {
            Setter::ControlPlane => true,
            Setter::Writer => [name, labels::TAG_SERVICE, labels::WORKLOAD]
                .into_iter()
                .any(is_named),
            _ => is_named(name),
        };
        if is_allowed {
            Ok(())
        } else {
            Err(Denial::IdentityLabel {
                name: name.to_owned(),
                value: value.to_owned(),
            })
        }
    }

    /// Checks the labels and tags that a write adds or changes.
    pub(super) fn check_labels(
        &self,
        access: Access,
        stored: Option<&Resource>,
        new: &Resource,
    ) -> Result<(), Denial> {
        let mesh = new.mesh();
        let is_dataplane = new.kind() == Kind::Dataplane;
        let writes_whole_kind = self.all(
            access,
            Scope {
                name: None,
                ..Scope::of(&new.key)
            },
        );
        for (name, value) in &added(stored, new, labels_of) | &added(stored, new, tags_of) {
            // The right to a whole mesh is no right to pass for another mesh.
            let is_allowed = is_free(new, name, value)
                || (writes_whole_kind && name != labels::MESH)
                || (is_dataplane && self.is_named_by_a_role(mesh, name, value));
            if !is_allowed {
                return Err(reserved(name, value));
            }
        }
        let may_be_any_service =
            self.all(access, Scope::of(&new.key)) || self.may_be_any_proxy(Some(mesh));
        if !is_dataplane || may_be_any_service {
            return Ok(());
        }
        // In a v3 mesh the workload makes the proxy a member of a service.
        if let Some(workload) = new.label(labels::WORKLOAD)
            && self.world.is_v3(mesh)
            && stored.and_then(|stored| stored.label(labels::WORKLOAD)) != Some(workload)
        {
            self.check_identity_label(mesh, labels::WORKLOAD, workload)?;
        }
        for identity in self.identities(mesh) {
            let deciding = added(stored, new, |dataplane| {
                identity.deciding_labels(&dataplane.labels)
            });
            for (name, value) in deciding {
                self.check_identity_label(mesh, name, value)?;
            }
        }
        Ok(())
    }

    /// Checks the tags and labels that a token would prove for its holder.
    pub(super) fn check_token_labels(&self, claims: &DataplaneClaims) -> Result<(), Denial> {
        let mesh = claims.mesh.as_str();
        let identities = self.identities(mesh);
        // In a v3 mesh a workload limits a token to its service, and a service tag would widen it.
        let names_workload =
            !claims.workload.is_empty() || claims.tags.contains_key(labels::WORKLOAD);
        if names_workload && self.world.is_v3(mesh) {
            for service in claims.tags.get(labels::TAG_SERVICE).into_iter().flatten() {
                self.check_identity_label(mesh, labels::TAG_SERVICE, service)?;
            }
        }
        for (name, values) in claims.tags.iter().chain(claims.labels.iter().flatten()) {
            let is_read = identities.iter().any(|identity| identity.path_reads(name));
            // An empty value only makes a label optional.
            for value in values.iter().filter(|value| !value.is_empty()) {
                // In a v3 mesh, these tags make the holder a zone proxy.
                let is_listener = [labels::LISTENER_ZONE_INGRESS, labels::LISTENER_ZONE_EGRESS]
                    .contains(&name.as_str());
                let is_reserved = is_listener
                    || !matches!(
                        Setter::of(name, value),
                        Setter::Writer | Setter::ControlPlane
                    );
                if is_reserved && !self.is_named_by_a_role(mesh, name, value) {
                    return Err(reserved(name, value));
                }
                let is_selected = identities
                    .iter()
                    .filter_map(|identity| identity.selected_value(name))
                    .any(|selected| value == "*" || value == selected);
                if is_read || is_selected {
                    self.check_identity_label(mesh, name, value)?;
                }
            }
        }
        Ok(())
    }
}
