//! The constants and the static functions of a state machine.

use super::response::AnyResponse;
use crate::config::limits;
use crate::core::{FEATURES, Unsupported, Versions};
use crate::node::panics::guarded;
use crate::node::proposal::envelope::decode_proposed;
use crate::node::versions::needed_by;
use crate::state_machine::{CommandError, ResponseKind, StateMachine};

/// What is known of a state machine without an instance. The trait and its `Internals` describe these items.
#[derive(Debug)]
pub(crate) struct MachineInfo {
    pub(crate) on_disk: bool,
    pub(crate) import_needs_room: bool,
    pub(crate) compares_sessions: bool,
    pub(crate) allows_large_commands: bool,
    pub(crate) digest_tag: u128,
    oldest_version: u16,
    pub(crate) newest_version: u16,
    pub(crate) commands: &'static [&'static str],
    pub(crate) leases: &'static [&'static str],
    /// Decodes a command that is not in the log yet, and returns the version that it needs.
    pub(crate) needed_version: fn(&[u8]) -> Result<u16, CommandError>,
    pub(crate) response_kind: fn(&AnyResponse) -> ResponseKind,
    pub(crate) response_to_peer: fn(&AnyResponse) -> Vec<u8>,
    pub(crate) response_from_peer: fn(&[u8]) -> Option<AnyResponse>,
}

impl MachineInfo {
    #[inline]
    pub(crate) fn of<S: StateMachine>() -> &'static Self {
        &const {
            let oldest_version = *S::VERSIONS.start();
            let newest_version = *S::VERSIONS.end();
            assert!(
                1 <= oldest_version && oldest_version <= newest_version,
                "`VERSIONS` count from 1, and must not be empty"
            );

            Self {
                on_disk: S::INTERNALS.on_disk,
                import_needs_room: S::INTERNALS.import_needs_room,
                compares_sessions: S::INTERNALS.compares_sessions(),
                allows_large_commands: S::INTERNALS.allows_large_commands,
                digest_tag: S::INTERNALS.digest_tag(),
                oldest_version,
                newest_version,
                commands: S::COMMANDS,
                leases: S::INTERNALS.leases,
                needed_version: needed_version::<S>,
                response_kind: |response| S::response_kind(response.typed()),
                response_to_peer: response_to_peer::<S>,
                response_from_peer: |bytes| (S::INTERNALS.response_from_peer)(bytes).map(AnyResponse::new),
            }
        }
    }

    /// The versions that a node offers in its hello.
    pub(crate) fn offered(&self, large_commands: bool) -> Versions {
        self.newest().with_large_commands(large_commands)
    }

    /// The newest versions that this program supports with default settings.
    pub(crate) fn newest(&self) -> Versions {
        Versions { level: FEATURES.1, machine: self.newest_version }
    }

    /// Checks that this program can use a log or a state of these versions. `knows_level` is as in its hello.
    pub(crate) fn check_versions(&self, found: Versions, knows_level: u32) -> Result<(), Unsupported> {
        found.check(Versions { level: Versions::unpack(knows_level).level, ..self.newest() })?;
        if found.machine < self.oldest_version {
            return Err(Unsupported::Older(found.machine, self.oldest_version));
        }
        Ok(())
    }
}

fn needed_version<S: StateMachine>(command: &[u8]) -> Result<u16, CommandError> {
    if (const { S::INTERNALS.is_known_to_decode })(command) {
        return Ok(1);
    }
    needed_by::<S>(&decode_proposed::<S>(command)?)
}

/// A response that has no encoding, or fits no frame, is sent as no bytes.
fn response_to_peer<S: StateMachine>(response: &AnyResponse) -> Vec<u8> {
    let encoded =
        guarded("encode_response", || (const { S::INTERNALS.response_to_peer })(response.typed())).unwrap_or(None);
    encoded.filter(|bytes| bytes.len() <= limits::MAX_FRAME_BODY).unwrap_or_default()
}
