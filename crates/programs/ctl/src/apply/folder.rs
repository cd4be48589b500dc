//! The files of a command as one atomic write.

use super::{files::Files, read::PreparedResource};
use anyhow::{Result, bail};
use ikada_api_types::batch::{BatchRequest, Prune, ResourceText};
use ikada_model::Key;
use serde_json::{Value, json, value::to_raw_value};
use std::collections::{HashMap, hash_map::Entry};

/// A batch, and the files' resources that are in it.
pub struct FolderBatch {
    /// It has each resource once. Several files may repeat one, such as their Mesh.
    pub request: BatchRequest<ResourceText>,
    /// The resources in the order of the files, with repetitions.
    pub keys: Vec<Key>,
}

impl FolderBatch {
    /// With `--prune`, each resource gets the labels by which a later run finds it. The resources
    /// are not validated, so pass the error of their request to [`Files::or_mistakes`].
    ///
    /// # Errors
    /// A document cannot be read, or contradicts another one or `--prune`.
    pub async fn read(files: &Files<'_>, prune: Option<Prune>) -> Result<FolderBatch> {
        let mut resources: Vec<ResourceText> = Vec::new();
        let mut keys = Vec::new();
        let mut positions = HashMap::<Key, usize>::new();

        let add = |mut resource: PreparedResource| {
            for (label, value) in prune.iter().flat_map(|prune| &prune.labels) {
                set_label(&mut resource.body, label, value)?;
            }
            let text = to_raw_value(&resource.body)?;
            let key = resource.key();

            match positions.entry(key.clone()) {
                Entry::Vacant(free) => {
                    free.insert(resources.len());
                    resources.push(text);
                }
                Entry::Occupied(earlier) if resources[*earlier.get()].get() == text.get() => {}
                Entry::Occupied(_) => {
                    bail!("nothing was written: the files have two different versions of {key}")
                }
            }
            keys.push(key);
            Ok(())
        };
        files.read_unvalidated(add).await?;

        let request = BatchRequest {
            resources,
            prune,
            ..BatchRequest::default()
        };
        Ok(FolderBatch { request, keys })
    }
}

/// Labels of a wrong type stay as they are, and the control plane rejects them.
fn set_label(resource: &mut Value, label: &str, value: &str) -> Result<()> {
    match &resource["labels"][label] {
        Value::String(other) if other != value => bail!(
            "nothing was written: {} {} has the label {label}={other}, but --prune says {value}",
            resource["type"],
            resource["name"]
        ),
        Value::Null => {}
        _ => return Ok(()),
    }

    match &mut resource["labels"] {
        Value::Object(labels) => drop(labels.insert(label.to_owned(), value.into())),
        absent @ Value::Null => *absent = json!({label: value}),
        _ => {}
    }
    Ok(())
}
