//! The roles of processes. For the role of a replica, see [`super::range::Role`].

use strum::{EnumString, FromRepr, IntoStaticStr};

/// A process's role in the cluster. The numbers are part of the wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EnumString, FromRepr, IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
#[repr(u8)]
pub enum Role {
    /// A member of the placement driver.
    Placement = 1,
    /// A store.
    Store = 2,
    /// A router.
    Router = 3,
    /// An administrator's tool.
    Admin = 4,
}
