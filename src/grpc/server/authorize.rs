//! Authorization of calls by role.

use std::collections::BTreeMap;

use tonic::{Request, Status};

use super::accept::ConnectInfo;
use crate::grpc::identity::{Caller, Role};
use crate::grpc::status::{permission_denied, unauthenticated};

/// Roles by client name that are lower than those in the certificates.
#[derive(Clone, Debug, Default)]
pub(crate) struct Roles {
    lowered: BTreeMap<String, Role>,
}

impl Roles {
    pub(crate) fn new(lowered: BTreeMap<String, Role>) -> Self {
        Self { lowered }
    }

    /// The caller's role.
    ///
    /// # Errors
    /// If it is below `needed`.
    pub(crate) fn require<T>(&self, request: &Request<T>, needed: Role) -> Result<Role, Status> {
        match request.extensions().get::<ConnectInfo>() {
            Some(info) => self.check(&info.caller, needed),
            None => Err(unauthenticated(needed, "the connection is unknown")),
        }
    }

    pub(crate) fn check(&self, caller: &Caller, needed: Role) -> Result<Role, Status> {
        let has = match caller {
            Caller::Plain { role } => *role,
            Caller::Client { name, role } => match self.lowered.get(name) {
                Some(lowered) => *role.min(lowered),
                None => *role,
            },
            Caller::Anonymous => {
                return Err(unauthenticated(needed, "no certificate was shown"));
            }
            Caller::Refused { why } => return Err(unauthenticated(needed, why)),
        };
        match has >= needed {
            true => Ok(has),
            false => Err(permission_denied(needed, has)),
        }
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    fn client(role: Role) -> Caller {
        Caller::Client {
            name: "shop".into(),
            role,
        }
    }

    fn code(roles: &Roles, caller: &Caller, needed: Role) -> Code {
        match roles.check(caller, needed) {
            Ok(_) => Code::Ok,
            Err(status) => status.code(),
        }
    }

    #[test]
    fn each_role_reaches_its_own_calls_and_those_below() {
        let roles = Roles::default();
        let all = [Role::Reader, Role::Writer, Role::Operator];
        for has in all {
            for needed in all {
                let expected = match has >= needed {
                    true => Code::Ok,
                    false => Code::PermissionDenied,
                };
                assert_eq!(code(&roles, &client(has), needed), expected);
                assert_eq!(code(&roles, &Caller::Plain { role: has }, needed), expected);
            }
        }
    }

    #[test]
    fn nothing_is_allowed_without_a_valid_certificate() {
        let roles = Roles::default();
        let invalid = Caller::Refused {
            why: "other cluster".into(),
        };
        for caller in [Caller::Anonymous, invalid] {
            assert_eq!(code(&roles, &caller, Role::Reader), Code::Unauthenticated);
        }
    }

    #[test]
    fn settings_lower_a_role_and_never_raise_it() {
        let lower = |role| Roles::new(BTreeMap::from([("shop".to_owned(), role)]));
        let writer = client(Role::Writer);
        assert_eq!(
            code(&lower(Role::Reader), &writer, Role::Writer),
            Code::PermissionDenied
        );
        assert_eq!(
            code(&lower(Role::Operator), &writer, Role::Operator),
            Code::PermissionDenied
        );
    }
}
