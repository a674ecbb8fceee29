//! The request and response bodies of the admin API, with one module per resource.
//!
//! The placement driver, the Rust client and the CLI share these types. The schemas in
//! `docs/reference/api/placement.json` are generated from them, and the console's types from that
//! document.
//!
//! - Requests reject unknown fields.
//! - In a response, `None` is `null`, unless the field's documentation has a sentence that starts
//!   with "Absent". The OpenAPI generator relies on this wording.
//! - Revisions and the cluster ID are decimal strings, because JavaScript numbers have 53 bits.
//! - Keys are text, with a second field if they are not UTF-8. See [`key`].

#![forbid(unsafe_code)]

use serde::{Deserialize, Serialize};

/// Defines enums whose variants have one name for JSON, for display and for metric labels.
macro_rules! named_enums {
    ($($(#[$meta:meta])* pub enum $type:ident {
        $($(#[$variant_meta:meta])* $variant:ident = $name:tt,)*
    })*) => {$(
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
        #[derive(strum::VariantArray, strum::VariantNames)]
        pub enum $type {
            $($(#[$variant_meta])* #[serde(rename = $name)] #[strum(serialize = $name)] $variant,)*
        }

        impl $type {
            /// All variants, in order.
            pub const ALL: [Self; [$($name),*].len()] = [$(Self::$variant),*];

            /// Returns the name used in JSON.
            pub const fn name(self) -> &'static str {
                [$($name),*][self as usize]
            }
        }

        impl std::fmt::Display for $type {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(self.name())
            }
        }
    )*};
}

pub mod auth;
pub mod backup;
pub mod cluster;
pub mod event;
pub mod key;
pub mod operator;
pub mod range;
pub mod recovery;
pub mod rule;
pub mod settings;
pub mod stats;
pub mod store;
pub mod upgrade;

/// One page of a list.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Page<T> {
    /// The items of this page.
    pub items: Vec<T>,
    /// The `cursor` parameter for the next page, or null on the last page.
    pub next_cursor: Option<String>,
}
