//! The id of a cluster that is known by its name.

use aws_lc_rs::digest::{SHA256, digest};

use super::CertsError;
use crate::pki::identity::is_name;
use crate::types::ClusterId;

/// The id of the cluster with this name, which is the same as with a secret. `certs init` draws an id at
/// random instead.
///
/// # Errors
/// If the name is not 1 to 63 lower-case letters, digits and hyphens.
pub fn cluster_id(name: &str) -> Result<ClusterId, CertsError> {
    if !is_name(name) {
        return Err(CertsError::Name(name.to_owned()));
    }
    let hash = digest(&SHA256, format!("conveyor-raft cluster {name}").as_bytes());
    let mut id = [0; 16];
    id.iter_mut().zip(hash.as_ref()).for_each(|(to, from)| *to = *from);
    Ok(ClusterId(id))
}
