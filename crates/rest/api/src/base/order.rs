//! The parameter `sort` of lists.

use crate::base::{
    error::{ApiError, Parameter, title},
    list::{Query, address},
};
use ikada_model::Resource;
use std::{net::IpAddr, sync::Arc};

enum Field<'q> {
    Name,
    Mesh,
    Created,
    Modified,
    Address,
    Label(&'q str),
}

/// The value that a resource is sorted by.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum SortKey<'r> {
    Time(i64),
    Ip(IpAddr),
    Text(&'r str),
}

/// The order of a list.
pub struct Order<'q> {
    field: Field<'q>,
    is_descending: bool,
}

impl<'q> Order<'q> {
    /// Reads the query. Without `sort`, a list has the order of its keys.
    pub fn parse(query: &'q Query) -> Result<Option<Self>, ApiError> {
        let Some(text) = query.non_empty("sort") else {
            return Ok(None);
        };
        let field = match text.strip_prefix('-').unwrap_or(text) {
            "name" => Field::Name,
            "mesh" => Field::Mesh,
            "created" => Field::Created,
            "modified" => Field::Modified,
            "address" => Field::Address,
            other => Field::Label(other.strip_prefix("labels.").ok_or_else(|| {
                let reason = "must be name, mesh, created, modified, address or labels.KEY, with \
                              a leading - for descending order";
                ApiError::invalid(title::LIST, vec![Parameter::new("sort", reason)])
            })?),
        };
        Ok(Some(Order {
            field,
            is_descending: text.starts_with('-'),
        }))
    }

    fn key<'r>(&self, resource: &'r Resource) -> Option<SortKey<'r>> {
        match self.field {
            Field::Name => Some(SortKey::Text(resource.display_name())),
            Field::Mesh => Some(SortKey::Text(resource.mesh())),
            Field::Created => Some(SortKey::Time(resource.creation_time.0)),
            Field::Modified => Some(SortKey::Time(resource.modification_time.0)),
            Field::Address => {
                address(resource).map(|text| text.parse().map_or(SortKey::Text(text), SortKey::Ip))
            }
            Field::Label(label) => resource.label(label).map(SortKey::Text),
        }
    }

    /// Sorts resources. Those without the field come last, and equal ones are ordered by name, so
    /// that pages do not overlap.
    pub fn sorted<'r>(
        &self,
        resources: impl Iterator<Item = &'r Arc<Resource>>,
    ) -> Vec<&'r Arc<Resource>> {
        let mut all: Vec<_> = resources
            .map(|resource| (self.key(resource), resource.display_name(), resource))
            .collect();
        all.sort_by(|(a, a_name, _), (b, b_name, _)| {
            let by_field = if self.is_descending {
                b.cmp(a)
            } else {
                a.cmp(b)
            };
            a.is_none()
                .cmp(&b.is_none())
                .then(by_field)
                .then(a_name.cmp(b_name))
        });
        all.into_iter().map(|(.., resource)| resource).collect()
    }
}
