//! Conveyor's Kubernetes resources of the kind `Pipeline`, and the pipelines that its operator makes of them.

mod files;
mod names;
mod resource;
#[cfg(test)]
mod tests;
mod yaml;

pub(crate) use files::Manifests;
pub(crate) use resource::{DEFAULT_NAMESPACE, pipeline_of};
