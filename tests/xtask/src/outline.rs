//! Collects what a Rust module defines, imports and mentions outside `#[cfg(test)]` code.
//!
//! Macros are not expanded, but their arguments are searched for paths.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, anyhow};
use proc_macro2::{Delimiter, Span, TokenStream, TokenTree};
use syn::visit::{self, Visit};
use syn::{Expr, Ident, Item, Type, UseTree, Visibility};

pub(crate) type Path = Vec<String>;

/// A path as written in the source. `use` trees are expanded, so `std::{fs, io::Read}` yields two paths.
#[derive(Clone, Debug)]
pub(crate) struct PathUse {
    pub(crate) line: u32,
    pub(crate) segments: Path,
}

#[derive(Debug, Default)]
pub(crate) struct Outline {
    /// Every path, name, `async` and `await`, including those in inline modules.
    pub(crate) mentions: Vec<PathUse>,
    /// The paths that the module's code names or imports for itself. Re-exports are not included.
    pub(crate) references: BTreeSet<Path>,
    /// The types for which the module has an inherent `impl` block.
    pub(crate) implemented: Vec<Path>,
    pub(crate) items: BTreeSet<String>,
    /// All `use` declarations, by the name that they bind.
    pub(crate) imports: BTreeMap<String, Path>,
    pub(crate) globs: Vec<Path>,
    /// The child modules, each with its outline if it is inline.
    pub(crate) modules: Vec<(String, Option<Self>)>,
}

impl Outline {
    pub(crate) fn parse(file: &str, text: &str) -> Result<Self> {
        let parsed =
            syn::parse_file(text).map_err(|e| anyhow!("{file}:{}: {e}", line_of(e.span())))?;
        Ok(Self::of(&parsed.items))
    }

    fn of(items: &[Item]) -> Self {
        let mut collector = Collector::default();
        for item in items {
            collector.is_test = false;
            visit::visit_item(&mut collector, item);
            if !collector.is_test {
                collector.outline.define(item);
            }
        }
        collector.outline
    }

    fn define(&mut self, item: &Item) {
        if let Item::Struct(syn::ItemStruct { ident, .. })
        | Item::Enum(syn::ItemEnum { ident, .. })
        | Item::Union(syn::ItemUnion { ident, .. })
        | Item::Trait(syn::ItemTrait { ident, .. })
        | Item::Type(syn::ItemType { ident, .. })
        | Item::Const(syn::ItemConst { ident, .. })
        | Item::Static(syn::ItemStatic { ident, .. }) = item
        {
            self.items.insert(ident.to_string());
        } else if let Item::Fn(function) = item {
            self.items.insert(function.sig.ident.to_string());
        } else if let Item::Impl(block) = item
            && block.trait_.is_none()
            && let Type::Path(target) = &*block.self_ty
        {
            self.implemented.push(segments_of(&target.path));
        }
    }
}

pub(crate) fn line_of(span: Span) -> u32 {
    u32::try_from(span.start().line).unwrap_or(0)
}

/// Returns all identifiers and keywords in the tokens, at any depth.
pub(crate) fn words(tokens: TokenStream) -> Vec<Ident> {
    let of_token = |token| match token {
        TokenTree::Ident(word) => vec![word],
        TokenTree::Group(group) => words(group.stream()),
        TokenTree::Punct(_) | TokenTree::Literal(_) => Vec::new(),
    };
    tokens.into_iter().flat_map(of_token).collect()
}

fn segments_of(path: &syn::Path) -> Path {
    path.segments.iter().map(|s| s.ident.to_string()).collect()
}

/// Returns true for `#[cfg(test)]` and `#[cfg(all(test, …))]`, but not if the condition contains `not` or `any`.
fn is_test_only(attribute: &syn::Attribute) -> bool {
    let syn::Meta::List(list) = &attribute.meta else {
        return false;
    };
    let has = |word| words(list.tokens.clone()).iter().any(|w| w == word);
    list.path.is_ident("cfg") && has("test") && !has("not") && !has("any")
}

#[derive(Default)]
struct Collector {
    outline: Outline,
    /// Set from a `#[cfg(test)]` attribute to the end of its node. syn visits the attributes of a node first.
    is_test: bool,
}

impl Collector {
    fn mention(&mut self, span: Span, segments: Path) {
        if !self.is_test {
            let line = line_of(span);
            self.outline.mentions.push(PathUse { line, segments });
        }
    }

    /// Records a reference, unless the path looks like a variable.
    fn refer(&mut self, path: Path, is_called: bool) {
        let is_item = is_called || path.len() > 1 || path[0].starts_with(char::is_uppercase);
        if is_item && !self.is_test {
            self.outline.references.insert(path);
        }
    }

    /// Records a `use` tree that continues `path`.
    fn import(&mut self, tree: &UseTree, mut path: Path, is_public: bool) {
        let (last, rename) = match tree {
            UseTree::Path(step) => {
                path.push(step.ident.to_string());
                return self.import(&step.tree, path, is_public);
            }
            UseTree::Group(group) => {
                for tree in &group.items {
                    self.import(tree, path.clone(), is_public);
                }
                return;
            }
            UseTree::Glob(glob) => {
                self.outline.globs.push(path.clone());
                return self.mention(glob.star_token.span, path);
            }
            UseTree::Name(name) => (&name.ident, None),
            UseTree::Rename(name) => (&name.ident, Some(name.rename.to_string())),
        };
        if last != "self" {
            path.push(last.to_string());
        }
        if let Some(name) = rename.or_else(|| path.last().cloned()) {
            self.outline.imports.insert(name, path.clone());
        }
        if !is_public {
            self.outline.references.insert(path.clone());
        }
        self.mention(last.span(), path);
    }

    /// Records the paths in tokens whose grammar only a macro knows. `prefix` is that of an enclosing `use` tree.
    fn search(&mut self, tokens: TokenStream, prefix: &[String]) {
        let mut tokens = tokens.into_iter().peekable();
        let mut dots = 0;
        while let Some(token) = tokens.next() {
            let is_member = dots == 1;
            dots = if is_punctuation(&token, '.') {
                dots + 1
            } else {
                0
            };
            if let TokenTree::Group(group) = &token {
                self.search(group.stream(), &[]);
            }
            let TokenTree::Ident(first) = token else {
                continue;
            };
            let mut path = [prefix, &[first.to_string()]].concat();
            let mut tree = None;
            while (0..2).all(|_| tokens.next_if(|t| is_punctuation(t, ':')).is_some()) {
                match tokens.next() {
                    Some(TokenTree::Ident(segment)) => path.push(segment.to_string()),
                    Some(TokenTree::Group(group)) => tree = Some(group),
                    _ => break,
                }
            }
            if let Some(tree) = tree {
                self.search(tree.stream(), &path);
                continue;
            }
            let is_called = matches!(tokens.peek(), Some(TokenTree::Group(g)) if g.delimiter() == Delimiter::Parenthesis);
            if !is_member {
                self.refer(path.clone(), is_called);
            }
            self.mention(first.span(), path);
        }
    }
}

fn is_punctuation(token: &TokenTree, sign: char) -> bool {
    matches!(token, TokenTree::Punct(found) if found.as_char() == sign)
}

/// Defines the methods for the nodes that `#[cfg(test)]` can remove.
macro_rules! conditional_nodes {
    ($($method:ident: $node:ident,)*) => {$(
        fn $method(&mut self, node: &syn::$node) {
            if !self.is_test {
                visit::$method(self, node);
                self.is_test = false;
            }
        }
    )*};
}

impl Visit<'_> for Collector {
    conditional_nodes! {
        visit_stmt: Stmt, visit_expr: Expr, visit_arm: Arm, visit_variant: Variant, visit_fn_arg: FnArg,
        visit_impl_item: ImplItem, visit_trait_item: TraitItem, visit_foreign_item: ForeignItem,
        visit_field: Field, visit_field_value: FieldValue, visit_field_pat: FieldPat,
    }

    fn visit_attribute(&mut self, attribute: &syn::Attribute) {
        self.is_test |= is_test_only(attribute);
        if !attribute.path().is_ident("doc") {
            visit::visit_attribute(self, attribute);
        }
    }

    fn visit_item_mod(&mut self, module: &syn::ItemMod) {
        if !module.attrs.iter().any(is_test_only) {
            let mut inline = module.content.as_ref().map(|(_, items)| Outline::of(items));
            if let Some(inline) = &mut inline {
                self.outline.mentions.append(&mut inline.mentions);
            }
            self.outline
                .modules
                .push((module.ident.to_string(), inline));
        }
    }

    fn visit_item_use(&mut self, item: &syn::ItemUse) {
        if !item.attrs.iter().any(is_test_only) {
            let is_public = !matches!(item.vis, Visibility::Inherited);
            self.import(&item.tree, Path::new(), is_public);
        }
    }

    fn visit_path(&mut self, path: &syn::Path) {
        self.mention(path.segments[0].ident.span(), segments_of(path));
        self.refer(segments_of(path), false);
        for segment in &path.segments {
            self.visit_path_arguments(&segment.arguments);
        }
    }

    fn visit_ident(&mut self, name: &Ident) {
        self.mention(name.span(), vec![name.to_string()]);
    }

    fn visit_token_stream(&mut self, tokens: &TokenStream) {
        self.search(tokens.clone(), &[]);
    }

    fn visit_pat_ident(&mut self, pattern: &syn::PatIdent) {
        visit::visit_pat_ident(self, pattern);
        self.refer(vec![pattern.ident.to_string()], false);
    }

    fn visit_expr_call(&mut self, call: &syn::ExprCall) {
        visit::visit_expr_call(self, call);
        if let Expr::Path(function) = &*call.func {
            self.refer(segments_of(&function.path), true);
        }
    }

    fn visit_signature(&mut self, signature: &syn::Signature) {
        visit::visit_signature(self, signature);
        if let Some(keyword) = &signature.asyncness {
            self.mention(keyword.span, vec!["async".into()]);
        }
    }

    fn visit_expr_closure(&mut self, closure: &syn::ExprClosure) {
        visit::visit_expr_closure(self, closure);
        if let Some(keyword) = &closure.asyncness {
            self.mention(keyword.span, vec!["async".into()]);
        }
    }

    fn visit_expr_async(&mut self, block: &syn::ExprAsync) {
        visit::visit_expr_async(self, block);
        self.mention(block.async_token.span, vec!["async".into()]);
    }

    fn visit_expr_await(&mut self, wait: &syn::ExprAwait) {
        visit::visit_expr_await(self, wait);
        self.mention(wait.await_token.span, vec!["await".into()]);
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn paths(text: &str) -> Vec<String> {
        let mentions = Outline::parse("a.rs", text).unwrap().mentions;
        mentions.iter().map(|m| m.segments.join("::")).collect()
    }

    #[test]
    fn use_trees_are_expanded() {
        let text = "use std::{fs, io::{self, Read}, time::Instant as Now};";
        assert_eq!(
            paths(text),
            ["std::fs", "std::io", "std::io::Read", "std::time::Instant"]
        );
    }

    #[test]
    fn the_arguments_of_macros_are_searched() {
        assert_eq!(
            paths("m!(a: (b::c()), d::{e, f});"),
            ["m", "a", "b::c", "d::e", "d::f"]
        );
    }

    #[test]
    fn comments_and_literals_are_skipped() {
        let text = "/// std::fs\n/* std::net /* tokio */ */ m!(\"std::io \\\" x\" r#\"a \" tokio\"# '\"' a);";
        assert_eq!(paths(text), ["m", "a"]);
    }

    #[test]
    fn lifetimes_and_raw_identifiers_are_not_literals() {
        assert_eq!(
            paths("fn f<'a>(r#type: &'a T) {}"),
            ["f", "a", "r#type", "a", "T"]
        );
    }

    #[test]
    fn line_numbers_count_skipped_comments_and_literals() {
        let outline = Outline::parse("a.rs", "/* a\n b */ m!(\"x\ny\"\nword);").unwrap();
        assert_eq!(outline.mentions[1].line, 4);
    }

    #[test]
    fn only_test_items_are_removed() {
        let text = "use a; #[cfg(test)] mod test { use x; } mod m { use b; } #[cfg(test)] use x::y; \
                    struct C { #[cfg(test)] x: X, d: D } #[cfg(not(test))] fn e() { #[cfg(test)] x(); f }";
        assert_eq!(
            paths(text),
            ["a", "b", "C", "d", "D", "cfg", "not", "test", "e", "f"]
        );
    }

    #[test]
    fn a_syntax_error_names_the_file_and_the_line() {
        let error = Outline::parse("a.rs", "\nstruct 1;").unwrap_err();
        assert!(error.to_string().starts_with("a.rs:2: "), "{error}");
    }
}
