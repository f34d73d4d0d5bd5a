//! `#[derive(Wire)]`: generates the conversions in both directions between a Rust type and its Cap'n Proto message.
//!
//! The generated code uses the traits of `ubs_capnp::wire`. Each field is matched with the message's field of the same
//! name. Attributes describe the exceptions:
//!
//! ```text
//! #[derive(Wire)]
//! #[wire(name = event)]                     // the message's name; by default, VolumeView maps to volume_view
//! pub struct EventRecord {
//!     pub index: u64,
//!     #[wire(name = schema)]                // the field's name in the message
//!     pub level: Level,
//!     #[wire(flat(seq = found_seq, isr))]   // the fields of its type are inlined into this message
//!     pub found: Found,
//!     #[wire(flat(to, before))]             // `None` is encoded as zero in the first field
//!     pub rollback: Option<Rollback>,
//!     #[wire(flag = reported)]              // `None` is encoded as false in this flag
//!     pub report: Option<StoreReport>,
//!     #[wire(by = knows)]                   // converted by `knows::put(&self, to)` and `knows::get(from)`
//!     pub max_level: Level,
//! }
//! ```
//!
//! An enum without data maps to an enum of the schema, and any other enum maps to a union. A variant with one field is
//! a union member with that value. A variant with several fields, or whose only field has an attribute, is a group.
//! A variant whose name differs from the schema gives that name in CamelCase, as in `#[wire(name = SetBack)]`.

mod field;
mod message;
mod options;

use proc_macro::TokenStream;
use syn::DeriveInput;
use syn::parse::{ParseStream, Parser as _};

fn tokens(made: syn::Result<proc_macro2::TokenStream>) -> TokenStream {
    made.unwrap_or_else(|e| e.into_compile_error()).into()
}

/// Derives the conversions between a type and its message in the schema.
#[proc_macro_derive(Wire, attributes(wire))]
pub fn derive(input: TokenStream) -> TokenStream {
    tokens(syn::parse(input).and_then(|input| message::derive_conversions(&input)))
}

/// Derives the same conversions for types of other crates. Their definitions are repeated as the macro's input, with
/// `_` as the type of each field.
#[proc_macro]
pub fn foreign(input: TokenStream) -> TokenStream {
    let all = |input: ParseStream<'_>| {
        let mut made = proc_macro2::TokenStream::new();
        while !input.is_empty() {
            made.extend(message::derive_conversions(&input.parse::<DeriveInput>()?)?);
        }
        Ok(made)
    };
    tokens(all.parse(input))
}
