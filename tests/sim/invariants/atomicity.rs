//! T: a transaction is seen whole or not at all, by everybody, from one moment on. Money is moved between accounts all over the key space,
//! and none of it may ever be missing.

use crate::scenario::Told;

/// What speaks against it.
pub(crate) fn violations(told: &Told) -> Vec<String> {
    told.bank.violations()
}
