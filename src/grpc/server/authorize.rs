//! Authorization of calls by role.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use tonic::{Code, Request, Status};

use super::accept::ConnectInfo;
use super::audit::Origin;
use super::caller::Caller;
use crate::grpc::identity::{Authentication, Role};
use crate::grpc::status::{permission_denied, unauthenticated};
use crate::pki::company::StatedName;
use crate::pki::identity::is_name;

/// Roles by client name that are lower than those in the certificates.
#[derive(Clone, Debug, Default)]
pub(crate) struct Roles {
    lowered: BTreeMap<String, Role>,
}

impl Roles {
    pub(crate) fn new(lowered: BTreeMap<String, Role>) -> Self {
        Self { lowered }
    }

    /// Lowers a company's client by any spelling of its name, since its caller has the normal one.
    ///
    /// # Errors
    /// A name that no client can have. The client that was meant would keep its role.
    pub(crate) fn with_names_of(mut self, company: &BTreeMap<StatedName, Role>) -> Result<Self, String> {
        for (name, role) in self.lowered.clone() {
            if let Some(name) = name.parse::<StatedName>().ok().filter(|name| company.contains_key(name)) {
                let lowered = self.lowered.entry(name.to_string()).or_insert(role);
                *lowered = role.min(*lowered);
            } else if !is_name(&name) {
                return Err(name);
            }
        }
        Ok(self)
    }

    /// The caller's role.
    ///
    /// # Errors
    /// If it is below `needed`.
    pub(crate) fn require<T>(&self, request: &Request<T>, needed: Role) -> Result<Role, Status> {
        self.check(&connection(request, needed)?.caller, needed)
    }

    /// Admits an operator to `action`. The refusal of a known client enters the audit log. That of a stranger does not,
    /// since anybody could fill the log then.
    pub(crate) fn require_operator<T: Debug>(&self, request: &Request<T>, action: &str) -> Result<Origin, Status> {
        let origin = Origin::of(request);
        self.require(request, Role::Operator).inspect_err(|status| {
            if status.code() == Code::PermissionDenied {
                origin.audit(action, &format!("{:?}", request.get_ref())).failed(status);
            }
        })?;
        Ok(origin)
    }

    /// As [`require`](Self::require), and returns all that a host may know of the caller.
    pub(crate) fn caller<T>(&self, request: &Request<T>, needed: Role) -> Result<Caller, Status> {
        let info = connection(request, needed)?;
        Ok(Caller {
            role: self.check(&info.caller, needed)?,
            authentication: Arc::clone(&info.caller),
            address: info.from,
        })
    }

    pub(crate) fn check(&self, caller: &Authentication, needed: Role) -> Result<Role, Status> {
        let has = match caller {
            Authentication::Plain { role } => *role,
            Authentication::Client { name, role } => match self.lowered.get(name) {
                Some(lowered) => *role.min(lowered),
                None => *role,
            },
            Authentication::Anonymous => {
                return Err(unauthenticated(needed, "no certificate was shown"));
            }
            Authentication::Refused { why } => return Err(unauthenticated(needed, why)),
        };
        if has >= needed { Ok(has) } else { Err(permission_denied(needed, has)) }
    }
}

fn connection<T>(request: &Request<T>, needed: Role) -> Result<&ConnectInfo, Status> {
    request.extensions().get().ok_or_else(|| unauthenticated(needed, "the connection is unknown"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(role: Role) -> Authentication {
        Authentication::Client { name: "shop".into(), role }
    }

    fn code(roles: &Roles, caller: &Authentication, needed: Role) -> Code {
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
                let expected = if has >= needed { Code::Ok } else { Code::PermissionDenied };
                assert_eq!(code(&roles, &client(has), needed), expected);
                assert_eq!(code(&roles, &Authentication::Plain { role: has }, needed), expected);
            }
        }
    }

    #[test]
    fn nothing_is_allowed_without_a_valid_certificate() {
        let roles = Roles::default();
        let invalid = Authentication::Refused { why: "other cluster".into() };
        for caller in [Authentication::Anonymous, invalid] {
            assert_eq!(code(&roles, &caller, Role::Reader), Code::Unauthenticated);
        }
    }

    #[test]
    fn any_spelling_of_a_companys_name_lowers_its_role() {
        let company = [("shop".parse().expect("a name"), Role::Writer)].into();
        let roles = Roles::new([("Shop.".to_owned(), Role::Reader)].into());
        let writer = client(Role::Writer);
        assert_eq!(code(&roles, &writer, Role::Writer), Code::Ok);
        let roles = roles.with_names_of(&company).expect("it is listed");
        assert_eq!(code(&roles, &writer, Role::Writer), Code::PermissionDenied);
    }

    #[test]
    fn a_name_that_no_client_can_have_is_refused() {
        let company = [("shop.example".parse().expect("a name"), Role::Writer)].into();
        let is_taken =
            |name: &str| Roles::new([(name.to_owned(), Role::Reader)].into()).with_names_of(&company).is_ok();
        for name in ["Dashboard", "dash_board", "dashboard ", "", "mail.example", "spiffe://example/shop"] {
            assert!(!is_taken(name), "{name}");
        }
        for name in ["dashboard", "ops-2", "shop.example", "Shop.Example."] {
            assert!(is_taken(name), "{name}");
        }
    }

    #[test]
    fn settings_lower_a_role_and_never_raise_it() {
        let lower = |role| Roles::new(BTreeMap::from([("shop".to_owned(), role)]));
        let writer = client(Role::Writer);
        assert_eq!(code(&lower(Role::Reader), &writer, Role::Writer), Code::PermissionDenied);
        assert_eq!(code(&lower(Role::Operator), &writer, Role::Operator), Code::PermissionDenied);
    }
}
