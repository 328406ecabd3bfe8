//! Finds pipelines and sidecars by what an operator typed. Conveyor gives both the id `NAMESPACE/NAME`.

use clap::Args;

use super::reads::ALL;
use crate::commands::conveyor::manifest::DEFAULT_NAMESPACE;
use crate::server::failure::Failure;

/// The most ids that an error suggests.
const SUGGESTED: usize = 3;
/// Ids that are at least this similar to a name may be meant by it.
const SIMILAR: f64 = 0.7;

#[derive(Debug, Args)]
pub(super) struct NamespaceArgs {
    /// Namespace of names that are given without one [default: default]
    #[arg(short, long)]
    pub(super) namespace: Option<String>,
}

impl NamespaceArgs {
    /// Reads the record of each name. `read` returns the record of an id, or all records for [`ALL`].
    pub(super) async fn read<T>(
        &self,
        kind: &str,
        names: &[String],
        read: impl AsyncFn(&str) -> Result<Vec<T>, Failure>,
        id: impl Fn(&T) -> &str,
    ) -> Result<Vec<T>, Failure> {
        // A fleet has thousands of records, and most calls name one. A node also says more about a single record.
        if let [name] = names
            && name != ALL
        {
            for wanted in self.ids(name) {
                let found = read(&wanted).await?;
                if !found.is_empty() {
                    return Ok(found);
                }
            }
        }
        self.find(kind, names, read(ALL).await?, id)
    }

    /// The ids that a name may stand for, the preferred one first.
    fn ids(&self, name: &str) -> Vec<String> {
        match &self.namespace {
            _ if name.contains('/') => vec![name.to_owned()],
            Some(namespace) => vec![format!("{namespace}/{name}")],
            None => vec![name.to_owned(), format!("{DEFAULT_NAMESPACE}/{name}")],
        }
    }

    /// Takes the record of each name out of `all`, in the order given and once each.
    ///
    /// # Errors
    /// If any name has no record. A name is never completed from another namespace, since a repeated `delete` would
    /// then remove a second record.
    fn find<T>(&self, kind: &str, names: &[String], all: Vec<T>, id: impl Fn(&T) -> &str) -> Result<Vec<T>, Failure> {
        let mut found = Vec::new();
        for name in names {
            let ids = self.ids(name);
            let position = |wanted: &String| all.iter().position(|record| id(record) == wanted);
            let at = ids.iter().find_map(position);
            let wanted = ids.last().unwrap_or(name);
            let at = at.ok_or_else(|| not_found(kind, wanted, all.iter().map(&id)))?;
            if !found.contains(&at) {
                found.push(at);
            }
        }
        let mut all: Vec<_> = all.into_iter().map(Some).collect();
        Ok(found.into_iter().filter_map(|at| all[at].take()).collect())
    }
}

/// Says that there is no such record, and suggests those of `ids` with a similar name in any namespace.
pub(super) fn not_found<'a>(kind: &str, wanted: &str, ids: impl Iterator<Item = &'a str>) -> Failure {
    let name = |id: &str| id.rsplit('/').next().unwrap_or(id).to_lowercase();
    let likeness = |id| strsim::normalized_damerau_levenshtein(&name(id), &name(wanted));
    let mut similar: Vec<_> = ids.map(|id| (likeness(id), id)).collect();
    similar.retain(|(likeness, _)| *likeness >= SIMILAR);
    similar.sort_by(|a, b| b.0.total_cmp(&a.0));
    let similar: Vec<_> = similar.iter().take(SUGGESTED).map(|(_, id)| format!("{id:?}")).collect();
    let hint = if similar.is_empty() {
        format!("`{kind}s list` shows all")
    } else {
        format!("did you mean {}?", similar.join(" or "))
    };
    Failure::new(format!("there is no {kind} {wanted:?}; {hint}"))
}

#[cfg(test)]
#[test]
fn a_name_is_found_in_its_own_namespace_only() {
    let find = |namespace: Option<&str>, names: &[&str]| {
        let namespace = namespace.map(str::to_owned);
        let names: Vec<_> = names.iter().copied().map(str::to_owned).collect();
        let all = vec!["bank/orders", "default/clicks", "plain", "shop/plain"];
        NamespaceArgs { namespace }.find("pipeline", &names, all, |id| id).map_err(|failure| failure.to_string())
    };
    let found = find(None, &["plain", "clicks", "bank/orders", "default/clicks"]);
    assert_eq!(found, Ok(vec!["plain", "default/clicks", "bank/orders"]));
    assert_eq!(find(Some("shop"), &["plain"]), Ok(vec!["shop/plain"]));
    assert!(find(Some("bank"), &["plain"]).is_err());
    assert_eq!(
        find(None, &["Orders"]).expect_err("another namespace"),
        "there is no pipeline \"default/Orders\"; did you mean \"bank/orders\"?"
    );
}
