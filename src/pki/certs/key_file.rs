//! Who may have access to the file of a private key or a secret.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::credentials_error::CredentialsError;

/// Who may read the file of a private key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum KeyAccess {
    /// Only its owner, as with mode 0600.
    #[default]
    Owner,
    /// Also its group, as with mode 0440. Kubernetes mounts a Secret so for a pod with an `fsGroup`.
    Group,
}

impl KeyAccess {
    pub(crate) fn check(self, path: &Path) -> Result<(), CredentialsError> {
        let path = path.to_owned();
        let metadata = match std::fs::metadata(&path) {
            Ok(metadata) => metadata,
            Err(source) => return Err(CredentialsError::Read { path, source }),
        };

        let mode = metadata.mode() & 0o7777;
        let forbidden = match self {
            Self::Owner => 0o077,
            Self::Group => 0o037,
        };
        if mode & forbidden != 0 {
            return Err(CredentialsError::Mode { path, mode });
        }

        let owner = metadata.uid();
        let me = rustix::process::geteuid().as_raw();
        if may_use(owner, me) { Ok(()) } else { Err(CredentialsError::Owner { path, owner, me }) }
    }
}

/// Root checks the files of services that run as other users.
const fn may_use(owner: u32, user: u32) -> bool {
    owner == user || owner == 0 || user == 0
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn keys_are_for_their_owner_and_root() {
        for (owner, user, fine) in [(7, 7, true), (0, 7, true), (7, 0, true), (7, 8, false)] {
            assert_eq!(may_use(owner, user), fine, "{user} uses a key of {owner}");
        }
    }

    #[test]
    fn the_group_may_only_read_a_key_and_only_if_that_is_allowed() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        for (mode, allowed) in [
            (0o600, [true, true]),
            (0o440, [false, true]),
            (0o640, [false, true]),
            (0o660, [false, false]),
            (0o444, [false, false]),
        ] {
            std::fs::set_permissions(&file, PermissionsExt::from_mode(mode)).expect("set");
            let checked = [KeyAccess::Owner, KeyAccess::Group].map(|who| who.check(file.path()));
            assert_eq!(checked.map(|result| result.is_ok()), allowed, "{mode:o}");
        }
    }
}
