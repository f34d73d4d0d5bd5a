//! Parses the `#[wire(…)]` attribute.

use syn::ext::IdentExt as _;
use syn::punctuated::Punctuated;
use syn::{Attribute, Ident, Path, Token, parenthesized};

/// The options of a type, a variant or a field. Each of these uses only some of them.
#[derive(Default)]
pub(crate) struct Options {
    /// The name in the schema.
    pub(crate) name: Option<Path>,
    /// The schema that defines the message, if it is not `control.capnp`.
    pub(crate) schema: Option<Ident>,
    /// The boolean field that says whether an optional value is present.
    pub(crate) flag: Option<Ident>,
    /// The value's fields that are inlined into the message, each with its name in the schema.
    pub(crate) flat: Vec<(Ident, Ident)>,
    /// The module with hand-written `put` and `get` functions.
    pub(crate) by: Option<Path>,
    /// The function that validates a decoded value.
    pub(crate) check: Option<Path>,
    /// Union members that have no variant of their own, each with the function that decodes it.
    pub(crate) also: Vec<(Ident, Path)>,
}

impl Options {
    pub(crate) fn of(attributes: &[Attribute]) -> syn::Result<Self> {
        let mut options = Self::default();
        for attribute in attributes.iter().filter(|a| a.path().is_ident("wire")) {
            attribute.parse_nested_meta(|meta| {
                let key = meta.path.require_ident()?.to_string();
                match key.as_str() {
                    "name" => options.name = Some(meta.value()?.parse()?),
                    "schema" => options.schema = Some(meta.value()?.parse()?),
                    "flag" => options.flag = Some(meta.value()?.parse()?),
                    "by" => options.by = Some(meta.value()?.parse()?),
                    "check" => options.check = Some(meta.value()?.parse()?),
                    "flat" => {
                        let inner;
                        parenthesized!(inner in meta.input);
                        let names =
                            Punctuated::<_, Token![,]>::parse_terminated_with(&inner, pair)?;
                        options.flat = names.into_iter().collect();
                    }
                    "also" => {
                        let inner;
                        parenthesized!(inner in meta.input);
                        let member = inner.parse()?;
                        inner.parse::<Token![=]>()?;
                        options.also.push((member, inner.parse()?));
                    }
                    _ => {
                        return Err(
                            meta.error("unknown option: see the documentation of this crate")
                        );
                    }
                }
                Ok(())
            })?;
        }
        Ok(options)
    }

    /// Returns whether the value maps directly to the message field of the same name.
    pub(crate) fn is_plain(&self) -> bool {
        self.name.is_none() && self.flag.is_none() && self.flat.is_empty() && self.by.is_none()
    }
}

/// Parses `field` or `field = name`.
fn pair(input: syn::parse::ParseStream<'_>) -> syn::Result<(Ident, Ident)> {
    let field = Ident::parse_any(input)?;
    if input.parse::<Option<Token![=]>>()?.is_none() {
        return Ok((field.clone(), field));
    }
    Ok((field, Ident::parse_any(input)?))
}
