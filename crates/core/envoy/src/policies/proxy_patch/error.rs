//! Why a MeshProxyPatch or a ProxyTemplate cannot be applied.

use crate::wire::json::JsonError;
use ikada_model::yaml::YamlError;

/// Why the resources of a proxy cannot be patched.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatchError {
    #[error("{list}[{index}]: {cause}")]
    Item {
        list: &'static str,
        index: usize,
        cause: ChangeError,
    },
    #[error(transparent)]
    Encode(#[from] JsonError),
}

/// Why one modification or one raw resource cannot be applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    #[error(transparent)]
    Yaml(#[from] YamlError),
    #[error(transparent)]
    Json(#[from] JsonError),
    #[error("jsonPatches[{index}]: {cause}")]
    JsonPatch { index: usize, cause: JsonPatchError },
    #[error("{field} are not in an object")]
    NotAnObject { field: String },
    #[error("{field} is no list")]
    NotAList { field: String },
    #[error("the configuration of the filter is a {old}, and cannot be patched with a {new}")]
    FilterType { old: String, new: String },
    #[error("proxies do not ask for resources of type {type_url:?}")]
    ResourceType { type_url: String },
}

/// Why one operation of a JSON patch cannot be applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JsonPatchError {
    #[error("path {path:?} does not begin with a slash")]
    RelativePath { path: String },
    #[error("there is nothing at {path:?}")]
    NotFound { path: String },
    #[error("a list has no element {token:?}")]
    NoElement { token: String },
    #[error("a list has no place {token:?}")]
    NoPlace { token: String },
    #[error("a list is empty")]
    EmptyList,
    #[error("{token:?} is not in an object or a list")]
    StepIntoScalar { token: String },
    #[error("{token:?} cannot be put into what is neither an object nor a list")]
    AddToScalar { token: String },
}
