//! The owner of state or of a share of a resource.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The principal to which state or a resource is charged. It is the same on every process.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub enum PrincipalId {
    /// All clients without a credential.
    #[default]
    Anonymous,
    /// A user without the role `root`.
    Tenant(u64),
    /// A user with the role `root`, or a certificate with all rights.
    Admin(u64),
}

impl PrincipalId {
    /// Returns true if the principal is limited to a share of each resource.
    pub fn is_tenant(self) -> bool {
        matches!(self, Self::Tenant(_))
    }

    /// Puts a client-chosen `name`, which must not contain a space, into this principal's
    /// namespace. Prepends at most 18 bytes, none of which is a slash or NUL.
    pub fn scope(self, name: &[u8]) -> Bytes {
        let prefix = match self {
            Self::Anonymous => String::new(),
            Self::Tenant(id) => format!("t{id:x} "),
            Self::Admin(id) => format!("a{id:x} "),
        };
        [prefix.as_bytes(), name].concat().into()
    }

    /// Returns the owner of a name that [`Self::scope`] returned. Any other name is anonymous.
    pub fn from_scoped(name: &[u8]) -> Self {
        let id = |rest: &[u8]| {
            let end = rest.iter().position(|byte| *byte == b' ')?;
            u64::from_str_radix(str::from_utf8(&rest[..end]).ok()?, 16).ok()
        };
        let owner = match name {
            [b't', rest @ ..] => id(rest).map(Self::Tenant),
            [b'a', rest @ ..] => id(rest).map(Self::Admin),
            _ => None,
        };
        owner.unwrap_or_default()
    }
}
