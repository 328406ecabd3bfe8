//! The feature level of the cluster.
//!
//! The level is part of the configuration. New kinds of entries and formats are used from their level on,
//! when every member knows them: the leader raises the level once the hello of each connected member says
//! that it knows the next one. The level never falls.

use super::{Configuration, RaftCore};

/// A configuration is at a feature level that this release does not know.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster is at feature level {level}, and this release knows levels up to {known}: \
     start this node with a release that knows level {level}, as the other members do"
)]
pub(crate) struct UnknownLevel {
    level: u32,
    known: u32,
}

/// Why a release that knows levels up to `known` cannot use a configuration, if so.
pub(crate) fn is_beyond(configuration: &Configuration, known: u32) -> Option<UnknownLevel> {
    let level = configuration.feature_level;
    (level > known).then_some(UnknownLevel { level, known })
}

impl RaftCore {
    /// The highest level that this release knows.
    pub(crate) fn knows_level(&self) -> u32 {
        self.features.1
    }

    /// The level of the configuration in force; 0 without one.
    pub(crate) fn feature_level(&self) -> u32 {
        self.configuration().map_or(0, |c| c.feature_level)
    }

    /// Pretends to be another release.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn set_features(&mut self, features: (u32, u32)) {
        self.features = features;
    }

    /// Returns `current` at the highest level that all members know, if that is higher than its own.
    pub(super) fn raised(&self, current: &Configuration) -> Option<Configuration> {
        let knows = |who| {
            if who == self.me {
                return Some(self.features.1);
            }
            let peer = self.counted_peer(who).filter(|peer| peer.control.is_some());
            peer.map(|peer| peer.hello.knows_level)
        };
        // `None` is the minimum: a member that is not connected holds the level back.
        let level = current.members().map(|member| knows(member.replica));
        let level = level.min().flatten()?;
        (level > current.feature_level).then(|| Configuration {
            feature_level: level,
            ..current.clone()
        })
    }
}
