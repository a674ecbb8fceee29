//! ID types. Unless a type says otherwise, the placement driver allocates each ID once and never
//! reuses it, so a stale message or data directory can always be distinguished from a current one.
//! Zero is never allocated and means "not known yet".

use std::fmt;
use std::hash::{BuildHasherDefault, Hasher};

use serde::{Deserialize, Serialize};

macro_rules! id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        #[derive(Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl $name {
            /// The unset ID, which is never allocated.
            pub const NONE: Self = Self(0);

            /// Returns true if this is an allocated ID.
            pub fn is_some(self) -> bool {
                self.0 != 0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self.0)
            }
        }

        impl From<u64> for $name {
            fn from(value: u64) -> Self {
                Self(value)
            }
        }
    };
}

id!(
    /// Identifies one bootstrap of a cluster, in every message, data directory and backup.
    ///
    /// The low 32 bits are the *trust domain*, which a cluster shares with its certificates. The
    /// other bits are the *bootstrap ID*, which is random even if the certificates were used
    /// before.
    ClusterId
);
id!(
    /// Identifies a store process and its data directory. A store with a wiped directory gets a new
    /// ID.
    StoreId
);
id!(
    /// Identifies a range: a contiguous part of the key space and the Raft group that replicates
    /// it.
    RangeId
);
id!(
    /// Identifies one replica of a range on a store. A replica that is removed and later added back
    /// gets a new ID. This is openraft's node ID.
    ReplicaId
);
id!(
    /// Identifies a member of the placement driver.
    MemberId
);
id!(
    /// Identifies an operator: a planned change to a range.
    OperatorId
);
id!(
    /// Identifies one run of a store client (a router process). Generated at random. A session ID
    /// and a sequence number together identify a write.
    SessionId
);
id!(
    /// Identifies a client's lease. It is random or chosen by the client, who may use it again once
    /// the lease has ended. The etcd API shows the same bits as a signed number.
    LeaseId
);

impl ClusterId {
    const TRUST_DOMAIN_MASK: u64 = 0xffff_ffff;

    /// Returns the ID in the same trust domain whose bootstrap ID is the high half of `random`.
    #[must_use]
    pub fn with_bootstrap_id(self, random: u64) -> Self {
        // `max` keeps the bootstrap ID from being zero.
        let bootstrap_id = (random & !Self::TRUST_DOMAIN_MASK).max(Self::TRUST_DOMAIN_MASK + 1);
        Self(bootstrap_id | (self.0 & Self::TRUST_DOMAIN_MASK))
    }

    /// Returns true if a certificate for one of the clusters is valid in the other.
    pub fn shares_trust_domain(self, other: Self) -> bool {
        (self.0 ^ other.0) & Self::TRUST_DOMAIN_MASK == 0
    }
}

/// A fast hash for ID-keyed maps on the per-message path. It does not resist collision attacks, so
/// do not use it for an ID that clients can choose, such as a [`LeaseId`].
pub type IdHash = BuildHasherDefault<IdHasher>;

/// The hasher built by [`IdHash`].
#[derive(Clone, Copy, Debug, Default)]
pub struct IdHasher(u64);

impl Hasher for IdHasher {
    /// Folded multiply: XORs the two halves of the product, because hash tables use both the
    /// highest and the lowest bits.
    fn write_u64(&mut self, id: u64) {
        let product = u128::from(self.0 ^ id) * 0x9e37_79b9_7f4a_7c15;
        self.0 = (product >> 64) as u64 ^ product as u64;
    }

    fn write(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            self.write_u64(byte.into());
        }
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
