//! Ids and composite keys, with borrowed forms for look-ups without an allocation.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use equivalent::{Comparable, Equivalent};
use serde::{Deserialize, Serialize};

/// An id (or another short text) of the state: cheap to clone, ordered and read like a `str`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Id(Arc<str>);

impl Id {
    /// The text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Deref for Id {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl Borrow<str> for Id {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl AsRef<str> for Id {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

impl From<&str> for Id {
    fn from(text: &str) -> Self {
        Self(text.into())
    }
}

impl From<String> for Id {
    fn from(text: String) -> Self {
        Self(text.into())
    }
}

impl From<&Id> for String {
    fn from(id: &Id) -> Self {
        id.0.as_ref().to_owned()
    }
}

impl PartialEq<str> for Id {
    fn eq(&self, other: &str) -> bool {
        *self.0 == *other
    }
}

impl PartialEq<&str> for Id {
    fn eq(&self, other: &&str) -> bool {
        *self.0 == **other
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl fmt::Debug for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&*self.0, f)
    }
}

/// A partition of a source.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SourcePartition {
    /// The source.
    pub source_id: Id,
    /// The partition of the source.
    pub partition: u32,
}

/// A partition of a source, as a group reads it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupPartition {
    /// The group.
    pub group_id: Id,
    /// The source.
    pub source_id: Id,
    /// The partition of the source.
    pub partition: u32,
}

/// [`SourcePartition`], borrowed; hashes alike, as all forms here do.
#[derive(Clone, Copy, Hash)]
pub(crate) struct SourceKey<'a>(pub(crate) &'a str, pub(crate) u32);

/// [`GroupPartition`], borrowed.
#[derive(Clone, Copy, Hash)]
pub(crate) struct GroupKey<'a>(pub(crate) &'a str, pub(crate) &'a str, pub(crate) u32);

/// Two ids, borrowed.
pub(crate) struct PairKey<'a>(pub(crate) &'a str, pub(crate) &'a str);

/// Keys of one source or group mostly share the text of its id, so the pointers are compared first.
fn text(one: &str, other: &Id) -> Ordering {
    if std::ptr::eq(one, &**other) { Ordering::Equal } else { one.cmp(other) }
}

macro_rules! comparable {
    ($borrowed:ident, $owned:ty, |$one:ident, $other:ident| $compare:expr) => {
        impl Equivalent<$owned> for $borrowed<'_> {
            fn equivalent(&self, key: &$owned) -> bool {
                self.compare(key) == Ordering::Equal
            }
        }

        impl Comparable<$owned> for $borrowed<'_> {
            fn compare(&self, $other: &$owned) -> Ordering {
                let $one = self;
                $compare
            }
        }
    };
}

comparable!(SourceKey, SourcePartition, |one, other| {
    let source = text(one.0, &other.source_id);
    source.then(one.1.cmp(&other.partition))
});

comparable!(GroupKey, GroupPartition, |one, other| {
    let group = text(one.0, &other.group_id);
    group.then_with(|| text(one.1, &other.source_id)).then(one.2.cmp(&other.partition))
});

comparable!(PairKey, (Id, Id), |one, other| {
    let first = text(one.0, &other.0);
    first.then_with(|| text(one.1, &other.1))
});
