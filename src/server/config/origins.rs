//! Where the value of each setting comes from, for messages and `config check`.

use std::collections::BTreeMap;

/// The origin of keys that `[peers] from = "kubernetes"` fills in.
pub(super) const FROM_KUBERNETES: &str = "from = \"kubernetes\"";

/// Where each key that is set comes from, by section and key.
pub(crate) type Origins = BTreeMap<(String, String), String>;

/// The origin of the key that a parse error names.
pub(super) fn origin_of<'a>(origins: &'a Origins, error: &str) -> Option<&'a str> {
    let names = |text: String| error.contains(&text);
    let mut named = origins.iter().filter(|((section, key), _)| {
        names(format!("unknown field `{section}`"))
            || names(format!("unknown field `{key}`")) && names(format!("in `{section}`"))
            || names(format!("in `{section}.{key}`"))
    });
    named.next().map(|(_, origin)| origin.as_str())
}
