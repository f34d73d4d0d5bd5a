//! Generates the conversions between a Rust struct or enum and its message.

use crate::field::{Field, at, set};
use crate::options::Options;
use proc_macro2::TokenStream;
use quote::{format_ident, quote, quote_spanned};
use syn::{Data, DataEnum, DataStruct, DeriveInput, Fields, Ident, Path, Type, Variant};

pub(crate) fn derive_conversions(input: &DeriveInput) -> syn::Result<TokenStream> {
    let options = Options::of(&input.attrs)?;
    let schema = options.schema.clone().map_or_else(
        || format_ident!("control_capnp"),
        |schema| format_ident!("{schema}_capnp"),
    );
    let named = |default_name: Ident| {
        let name = options.name.clone().unwrap_or_else(|| default_name.into());
        syn::parse_quote!(ubs_capnp::#schema::#name)
    };
    match &input.data {
        Data::Struct(DataStruct {
            fields: Fields::Unnamed(fields),
            ..
        }) => Ok(newtype(&input.ident, &fields.unnamed[0].ty)),
        Data::Struct(data) => {
            let fields = data.fields.iter().map(Field::of);
            let fields: Vec<Field> = fields.collect::<syn::Result<_>>()?;
            let puts = fields.iter().map(|f| {
                let name = f.binding();
                f.put(&quote!(&self.#name))
            });
            let gets = fields.iter().map(|f| {
                let (name, get) = (f.binding(), f.get());
                quote!(#name: #get)
            });
            let (put, get) = (quote!(#(#puts)*), quote!(Self { #(#gets),* }));
            Ok(message(
                input,
                &named(snake(&input.ident)),
                &options,
                put,
                get,
            ))
        }
        Data::Enum(data) if data.variants.iter().all(|v| v.fields.is_empty()) => {
            plain_enum(&input.ident, data, &named(input.ident.clone()))
        }
        Data::Enum(data) => {
            let path = named(snake(&input.ident));
            let arms = data.variants.iter().map(|v| variant(v, &path));
            let (puts, gets): (Vec<_>, Vec<_>) =
                arms.collect::<syn::Result<Vec<_>>>()?.into_iter().unzip();
            let others = options.also.iter();
            let others =
                others.map(|(member, by)| quote!(#path::Which::#member(from) => #by(from)?));
            let put = quote!(match self { #(#puts),* });
            let get = quote!(match from.which()? { #(#gets,)* #(#others),* });
            Ok(message(input, &path, &options, put, get))
        }
        Data::Union(_) => Err(syn::Error::new_spanned(
            &input.ident,
            "Wire cannot be derived for a Rust union",
        )),
    }
}

fn message(
    input: &DeriveInput,
    path: &Path,
    options: &Options,
    put: TokenStream,
    get: TokenStream,
) -> TokenStream {
    let of = &input.ident;
    let check = options.check.iter().map(|check| {
        quote!(if !#check(&value) {
            return Err(ubs_capnp::wire::malformed(stringify!(#of), format!("{value:?}")));
        })
    });
    quote! {
        impl ubs_capnp::wire::Message for #of {
            type Owned = #path::Owned;

            fn write(&self, mut message: #path::Builder<'_>) {
                #put
            }

            fn read(from: #path::Reader<'_>) -> ubs_capnp::wire::Decoded<Self> {
                let value = #get;
                #(#check)*
                Ok(value)
            }
        }
    }
}

/// Generates the conversions for a newtype, which is encoded like the value that it wraps.
fn newtype(of: &Ident, inner: &Type) -> TokenStream {
    quote! {
        impl ubs_capnp::wire::Wire for #of {
            type Put<'a> = <#inner as ubs_capnp::wire::Wire>::Put<'a>;
            type Got<'a> = <#inner as ubs_capnp::wire::Wire>::Got<'a>;

            fn put(&self) -> Self::Put<'_> {
                ubs_capnp::wire::Wire::put(&self.0)
            }

            fn get(from: Self::Got<'_>) -> ubs_capnp::wire::Decoded<Self> {
                ubs_capnp::wire::Wire::get(from).map(Self)
            }
        }

        impl ubs_capnp::wire::Missing for #of {
            const NOTHING: &'static Self = &Self(*<#inner as ubs_capnp::wire::Missing>::NOTHING);
        }
    }
}

/// Generates the conversions for an enum without data, which maps to an enum of the schema.
fn plain_enum(of: &Ident, data: &DataEnum, path: &Path) -> syn::Result<TokenStream> {
    let ours: Vec<&Ident> = data.variants.iter().map(|v| &v.ident).collect();
    let theirs = data.variants.iter().map(schema_name);
    let theirs: Vec<Ident> = theirs.collect::<syn::Result<_>>()?;
    Ok(quote! {
        impl ubs_capnp::wire::Wire for #of {
            type Put<'a> = #path;
            type Got<'a> = Result<#path, capnp::NotInSchema>;

            fn put(&self) -> #path {
                match self { #(Self::#ours => #path::#theirs),* }
            }

            fn get(from: Self::Got<'_>) -> ubs_capnp::wire::Decoded<Self> {
                match from {
                    #(Ok(#path::#theirs) => Ok(Self::#ours),)*
                    Err(unknown) => Err(ubs_capnp::wire::malformed(stringify!(#of), unknown.0)),
                }
            }
        }
    })
}

/// Returns a variant's name in the schema, which is its own name unless `#[wire(name = Other)]` gives another.
fn schema_name(of: &Variant) -> syn::Result<Ident> {
    match Options::of(&of.attrs)?.name {
        Some(name) => Ok(name.require_ident()?.clone()),
        None => Ok(of.ident.clone()),
    }
}

/// Generates the match arms that write and read one member of a union.
fn variant(of: &Variant, path: &Path) -> syn::Result<(TokenStream, TokenStream)> {
    let name = &of.ident;
    let options = Options::of(&of.attrs)?;
    let fields = of.fields.iter().map(Field::of);
    let fields: Vec<Field> = fields.collect::<syn::Result<_>>()?;
    let bindings: Vec<Ident> = fields.iter().map(Field::binding).collect();
    let made = |values: &[TokenStream]| match of.fields {
        Fields::Named(_) => quote!(Self::#name { #(#bindings: #values),* }),
        Fields::Unnamed(_) => quote!(Self::#name(#(#values),*)),
        Fields::Unit => quote!(Self::#name),
    };
    let bound: Vec<TokenStream> = bindings.iter().map(|b| quote!(#b)).collect();
    let pattern = match of.fields {
        Fields::Named(_) => quote!(Self::#name { #(#bindings),* }),
        Fields::Unnamed(_) | Fields::Unit => made(&bound),
    };
    let which = schema_name(of)?;
    let member = snake(&which);
    if let Some(by) = &options.by {
        return Ok((
            quote!(#pattern => #by::put(#(#bindings,)* message)),
            quote!(#path::Which::#which(from) => #by::get(from)?),
        ));
    }
    if let [] | [Field { .. }] = fields.as_slice()
        && fields.iter().all(|f| f.options.is_plain())
    {
        let value = bound.first().cloned().unwrap_or_else(|| quote!(&()));
        let set = set(&member, &value);
        let value = made(&[quote!(ubs_capnp::wire::Wire::get(from)?)]);
        let get = if fields.is_empty() {
            quote!(())
        } else {
            quote!(from)
        };
        return Ok((
            quote!(#pattern => { #set }),
            quote!(#path::Which::#which(#get) => #value),
        ));
    }
    let init = format_ident!("init_{member}");
    let puts = fields.iter().zip(&bound).map(|(f, value)| f.put(value));
    let gets: Vec<TokenStream> = fields.iter().map(Field::get).collect();
    let value = made(&gets);
    Ok((
        quote_spanned!(at(name)=> #pattern => { let mut message = message.#init(); #(#puts)* }),
        quote!(#path::Which::#which(from) => #value),
    ))
}

/// Converts a name to snake case: `VolumeView` becomes `volume_view`.
fn snake(name: &Ident) -> Ident {
    let mut snake = String::new();
    for c in name.to_string().chars() {
        if c.is_uppercase() && !snake.is_empty() {
            snake.push('_');
        }
        snake.extend(c.to_lowercase());
    }
    Ident::new(&snake, name.span())
}
