//! Generates the code that encodes and decodes one field of a Rust type.

use crate::options::Options;
use proc_macro2::{Span, TokenStream};
use quote::{format_ident, quote, quote_spanned};
use syn::spanned::Spanned as _;
use syn::{GenericArgument, Ident, PathArguments, Type};

pub(crate) struct Field {
    /// The field's name in Rust, or `None` for the only field of a tuple.
    pub(crate) rust: Option<Ident>,
    pub(crate) options: Options,
    name: Ident,
    value: Type,
    is_option: bool,
}

impl Field {
    pub(crate) fn of(field: &syn::Field) -> syn::Result<Self> {
        let options = Options::of(&field.attrs)?;
        let name = match (&options.name, &field.ident) {
            (Some(name), _) => name.require_ident()?.clone(),
            (None, Some(ident)) => ident.clone(),
            (None, None) => Ident::new("value", field.span()),
        };
        let whole = ungroup(&field.ty);
        let inner = inside_option(whole);
        Ok(Self {
            rust: field.ident.clone(),
            name,
            value: inner.unwrap_or(whole).clone(),
            is_option: inner.is_some(),
            options,
        })
    }

    /// Returns the name of the variable that holds the value in the generated code.
    pub(crate) fn binding(&self) -> Ident {
        self.rust.clone().unwrap_or_else(|| format_ident!("value"))
    }

    /// Generates statements that write `value`, a reference, into `message`.
    pub(crate) fn put(&self, value: &TokenStream) -> TokenStream {
        let Options { flag, flat, by, .. } = &self.options;
        if let Some(by) = by {
            return quote!(#by::put(self, message.reborrow()););
        }
        let put = |value: &TokenStream| {
            if flat.is_empty() {
                return set(&self.name, value);
            }
            let parts = flat
                .iter()
                .map(|(part, name)| set(name, &quote!(&value.#part)));
            quote!({ let value = #value; #(#parts)* })
        };
        if !self.is_option || (flag.is_none() && flat.is_empty()) {
            return put(value);
        }
        let flag = flag.iter().map(|flag| set(flag, &quote!(&true)));
        let put = put(&quote!(value));
        quote!(if let Some(value) = #value { #(#flag)* #put })
    }

    /// Generates an expression that reads the value from the message `from`.
    pub(crate) fn get(&self) -> TokenStream {
        let Options { flag, flat, by, .. } = &self.options;
        if let Some(by) = by {
            return quote!(#by::get(from)?);
        }
        let whole = match flat.split_first() {
            None => get(&self.name),
            Some((first, others)) => {
                let of = without_arguments(&self.value);
                let (field, name) = first;
                let others = others.iter().map(|(part, name)| (part, get(name)));
                let others: Vec<_> = others.map(|(part, get)| quote!(#part: #get)).collect();
                let first = get(name);
                if self.is_option && flag.is_none() {
                    return quote!(match #first {
                        Some(first) => Some(#of { #field: first, #(#others),* }),
                        None => None,
                    });
                }
                quote!(#of { #field: #first, #(#others),* })
            }
        };
        match flag {
            Some(flag) => {
                let flag = format_ident!("get_{flag}");
                quote!(if from.#flag() { Some(#whole) } else { None })
            }
            None => whole,
        }
    }
}

/// Generates a statement that writes a value into one field of `message`.
pub(crate) fn set(name: &Ident, value: &TokenStream) -> TokenStream {
    let set = format_ident!("set_{name}");
    quote_spanned!(at(name)=> ubs_capnp::wire::Written::done(message.#set(ubs_capnp::wire::Wire::put(#value)));)
}

/// Returns a span that makes the compiler report errors at `name`.
pub(crate) fn at(name: &Ident) -> Span {
    Span::call_site().located_at(name.span())
}

fn get(name: &Ident) -> TokenStream {
    let get = format_ident!("get_{name}");
    quote_spanned!(at(name)=> ubs_capnp::wire::Wire::get(from.#get())?)
}

/// Removes the invisible groups that wrap a type that was passed through another macro.
fn ungroup(of: &Type) -> &Type {
    if let Type::Group(group) = of {
        ungroup(&group.elem)
    } else {
        of
    }
}

fn inside_option(of: &Type) -> Option<&Type> {
    let Type::Path(path) = of else { return None };
    let last = path.path.segments.last().filter(|s| s.ident == "Option")?;
    let PathArguments::AngleBracketed(arguments) = &last.arguments else {
        return None;
    };
    match arguments.args.first() {
        Some(GenericArgument::Type(inner)) => Some(inner),
        _ => None,
    }
}

/// Removes a type's generic arguments, for use in a struct literal: `Versioned<ServerView>` becomes `Versioned`.
fn without_arguments(of: &Type) -> Type {
    let mut of = of.clone();
    if let Type::Path(path) = &mut of {
        for segment in &mut path.path.segments {
            segment.arguments = PathArguments::None;
        }
    }
    of
}
