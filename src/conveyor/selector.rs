//! The service that a stage names, and the namespaces in which it is looked for.

use crate::router::Id;

/// Earlier releases placed stages across namespaces. Such a stage says so behind the name of its service, since that
/// has to be stored at feature level 2, whose placements have no field for it.
const KEPT: &str = " (kept in namespace ";

/// The service of a placed stage.
#[derive(Clone, Debug)]
pub(super) struct Selector<'a> {
    /// `NAME` or `NAMESPACE/NAME`, as the pipeline has it.
    pub(super) name: &'a str,
    /// The other namespaces that the stage keeps from an earlier release.
    pub(super) kept: Vec<&'a str>,
}

impl<'a> Selector<'a> {
    pub(super) fn parse(service: &'a str) -> Self {
        match service.strip_suffix(')').and_then(|rest| rest.split_once(KEPT)) {
            Some((name, kept)) => Self { name, kept: kept.split(", ").collect() },
            None => Self { name: service, kept: Vec::new() },
        }
    }

    pub(super) fn to_service(&self) -> Id {
        if self.kept.is_empty() {
            self.name.into()
        } else {
            format!("{}{KEPT}{})", self.name, self.kept.join(", ")).into()
        }
    }

    /// The bare name and the namespace that it is meant in, for a pipeline in the namespace `own`.
    pub(super) fn target(&self, own: &'a str) -> (&'a str, &'a str) {
        match self.name.split_once('/') {
            Some((namespace, name)) if !namespace.is_empty() => (name, namespace),
            _ => (self.name, own),
        }
    }

    /// The names to look for, each with its namespace, apart from the kept ones.
    pub(super) fn scopes(&self, own: &'a str) -> Vec<(&'a str, &'a str)> {
        let (name, namespace) = self.target(own);
        // A service may itself have a slash in its name.
        let mut scopes = vec![(self.name, own)];
        if !own.is_empty() {
            scopes.push((self.name, namespace));
        }
        scopes.push((name, namespace));
        scopes.dedup();
        scopes
    }

    pub(super) fn kept_scopes(&self) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.kept.iter().map(|namespace| (self.name, *namespace))
    }
}
