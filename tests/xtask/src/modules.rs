//! Reads the module tree of a crate, and resolves paths to the files that define their items.
//!
//! The resolver works on tokens. It follows `crate`, `super`, `self`, imports, renames and globs, but does not expand
//! macros or infer types, so it does not see method calls. `#[cfg(test)]` items and modules are left out.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};

use crate::lexer::{self, Kind, Token};

/// The keywords that precede the name in an item's definition.
const ITEM_KEYWORDS: &[&str] = &[
    "struct", "enum", "union", "trait", "type", "fn", "const", "static",
];

/// An index into [`ModuleTree::modules`]. The crate root is 0.
pub(crate) type ModuleId = usize;
type Path = Vec<String>;

#[derive(Debug, Default)]
pub(crate) struct Module {
    pub(crate) file: String,
    /// The paths that the module's code names or imports for itself. Re-exports are not included.
    pub(crate) references: BTreeSet<Path>,
    /// The types for which the module has an inherent `impl` block.
    pub(crate) implemented: Vec<Path>,
    /// The directory that holds the files of the child modules.
    directory: String,
    parent: Option<ModuleId>,
    children: BTreeMap<String, ModuleId>,
    items: BTreeSet<String>,
    /// All `use` declarations, by the name that they bind.
    imports: BTreeMap<String, Path>,
    globs: Vec<Path>,
}

/// What a path refers to.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Target {
    Module(ModuleId),
    /// An item, with the module that defines it.
    Item(ModuleId, String),
    /// A name outside the crate, a local name, or one that cannot be resolved.
    Unknown,
}

#[derive(Debug)]
pub(crate) struct ModuleTree {
    pub(crate) modules: Vec<Module>,
}

/// The text of all Rust files, by path.
pub(crate) type Sources = BTreeMap<String, String>;
/// The lookups in progress, which stop the recursion when imports refer to each other.
type Pending = Vec<(ModuleId, String)>;

impl ModuleTree {
    pub(crate) fn read(root_file: &str, sources: &Sources) -> Result<Self> {
        let directory = root_file
            .rsplit_once('/')
            .map_or("", |(directory, _)| directory);
        let root = Module {
            file: root_file.to_owned(),
            directory: directory.to_owned(),
            ..Module::default()
        };
        let mut tree = Self {
            modules: vec![root],
        };
        tree.read_file(0, sources)?;
        Ok(tree)
    }

    fn read_file(&mut self, id: ModuleId, sources: &Sources) -> Result<()> {
        let file = &self.modules[id].file;
        let text = sources
            .get(file)
            .with_context(|| format!("cannot find the module file {file}"))?;
        let tokens = without_variant_names(lexer::without_tests(&lexer::tokens(text)));
        self.read_body(id, &tokens, sources)?;
        Ok(())
    }

    /// Reads a module's tokens up to its closing brace, and returns how many it consumed.
    fn read_body(&mut self, id: ModuleId, tokens: &[Token], sources: &Sources) -> Result<usize> {
        let (mut at, mut depth) = (0, 0_u32);
        while let Some(token) = tokens.get(at) {
            at = match (token.word(), tokens.get(at + 1).and_then(Token::word)) {
                (Some("mod"), Some(name)) => {
                    at + 3 + self.read_child(id, name, &tokens[at + 2..], sources)?
                }
                (Some("use"), _) => {
                    self.modules[id].read_use(tokens, at + 1, Vec::new(), is_public(&tokens[..at]))
                }
                (Some(keyword), Some(name))
                    if ITEM_KEYWORDS.contains(&keyword) && is_definition(tokens, at) =>
                {
                    if depth == 0 {
                        self.modules[id].items.insert(name.to_owned());
                    }
                    at + 2
                }
                (Some("impl"), _) if depth == 0 => {
                    self.modules[id]
                        .implemented
                        .extend(inherent_impl_type(&tokens[at + 1..]));
                    at + 1
                }
                (Some(_), _) => self.modules[id].read_reference(tokens, at),
                (None, _) if token.is_punctuation('}') && depth == 0 => return Ok(at + 1),
                (None, _) => {
                    depth = depth + u32::from(token.is_punctuation('{'))
                        - u32::from(token.is_punctuation('}'));
                    at + 1
                }
            };
        }
        Ok(at)
    }

    /// Reads a child module. `tokens` start at the `;` or `{` after its name. Returns the length of an inline body.
    fn read_child(
        &mut self,
        parent: ModuleId,
        name: &str,
        tokens: &[Token],
        sources: &Sources,
    ) -> Result<usize> {
        let id = self.modules.len();
        let directory = format!("{}/{name}", self.modules[parent].directory);
        let inline = tokens.first().is_some_and(|t| t.is_punctuation('{'));
        let file = if inline {
            self.modules[parent].file.clone()
        } else if sources.contains_key(&format!("{directory}/mod.rs")) {
            format!("{directory}/mod.rs")
        } else {
            format!("{directory}.rs")
        };
        self.modules[parent].children.insert(name.to_owned(), id);
        self.modules.push(Module {
            file,
            directory,
            parent: Some(parent),
            ..Module::default()
        });
        if inline {
            return self.read_body(id, &tokens[1..], sources);
        }
        self.read_file(id, sources)?;
        Ok(0)
    }

    pub(crate) fn is_ancestor(&self, ancestor: ModuleId, of: ModuleId) -> bool {
        std::iter::successors(self.modules[of].parent, |&id| self.modules[id].parent)
            .any(|id| id == ancestor)
    }

    /// Resolves a path that is written in the module `from`.
    pub(crate) fn resolve(&self, from: ModuleId, path: &[String]) -> Target {
        self.resolve_path(from, path, false, &mut Pending::new())
    }

    /// `is_prefix` is true if more segments follow the path.
    fn resolve_path(
        &self,
        from: ModuleId,
        path: &[String],
        is_prefix: bool,
        pending: &mut Pending,
    ) -> Target {
        let mut module = from;
        for (at, name) in path.iter().enumerate() {
            let found = match name.as_str() {
                "crate" => Some(Target::Module(0)),
                "self" => Some(Target::Module(module)),
                "super" => self.modules[module].parent.map(Target::Module),
                _ => self.look_up(module, name, is_prefix || at + 1 < path.len(), pending),
            };
            match found {
                Some(Target::Module(next)) => module = next,
                Some(target) => return target,
                // A macro defines the item. With a glob import, the macro could be in another module.
                None if at > 0 && self.modules[module].globs.is_empty() => {
                    return Target::Item(module, name.clone());
                }
                None => return Target::Unknown,
            }
        }
        Target::Module(module)
    }

    /// Finds a name in the scope of a module. A function may share its name with a module, but is never a prefix.
    fn look_up(
        &self,
        id: ModuleId,
        name: &str,
        is_prefix: bool,
        pending: &mut Pending,
    ) -> Option<Target> {
        let module = &self.modules[id];
        let child = module.children.get(name).copied().map(Target::Module);
        let must_be_module = is_prefix && name.starts_with(char::is_lowercase);
        if must_be_module && child.is_some() {
            return child;
        }
        if !must_be_module && module.items.contains(name) {
            return Some(Target::Item(id, name.to_owned()));
        }
        if pending
            .iter()
            .any(|(other, other_name)| *other == id && other_name == name)
        {
            return child;
        }
        pending.push((id, name.to_owned()));
        let import = module.imports.get(name);
        let imported = import.map(|path| self.resolve_path(id, path, is_prefix, pending));
        let found = imported.or(child).or_else(|| {
            module
                .globs
                .iter()
                .find_map(|glob| match self.resolve_path(id, glob, true, pending) {
                    Target::Module(source) => self.look_up(source, name, is_prefix, pending),
                    Target::Item(..) | Target::Unknown => None,
                })
        });
        pending.pop();
        found
    }
}

impl Module {
    /// Reads the `use` tree at `at`, which continues `path`, and returns the index after it.
    fn read_use(&mut self, tokens: &[Token], at: usize, mut path: Path, public: bool) -> usize {
        let (segments, mut at) = read_path(tokens, at);
        path.extend(segments.into_iter().filter(|segment| segment != "self"));
        let is_sign = |at: usize, sign| tokens.get(at).is_some_and(|t| t.is_punctuation(sign));
        if is_sign(at, '*') {
            self.globs.push(path);
            return at + 1;
        }
        if is_sign(at, '{') {
            while (is_sign(at, '{') || is_sign(at, ',')) && !is_sign(at + 1, '}') {
                at = self.read_use(tokens, at + 1, path.clone(), public);
            }
            return at + if is_sign(at, '}') { 1 } else { 2 };
        }
        let mut name = path.last().map(String::as_str);
        if tokens.get(at).is_some_and(|t| t.is_word("as")) {
            name = tokens.get(at + 1).and_then(Token::word);
            at += 2;
        }
        if let Some(name) = name {
            self.imports.insert(name.to_owned(), path.clone());
        }
        if !public {
            self.references.insert(path);
        }
        at
    }

    /// Records the path at `at` unless it names a field, a method or a variable. Returns the index after it.
    fn read_reference(&mut self, tokens: &[Token], at: usize) -> usize {
        let (path, end) = read_path(tokens, at);
        let is_member = match &tokens[..at] {
            [.., first, second] if first.is_punctuation('.') && second.is_punctuation('.') => false,
            [.., last] => last.is_punctuation('.') || last.kind == Kind::PathSeparator,
            [] => false,
        };
        let is_called = tokens.get(end).is_some_and(|t| t.is_punctuation('('));
        let is_variable = path.len() == 1 && !path[0].starts_with(char::is_uppercase) && !is_called;
        if !is_member && !is_variable {
            self.references.insert(path);
        }
        end
    }
}

/// Removes the names that enums declare as variants, which could be mistaken for types of the same name.
fn without_variant_names(mut tokens: Vec<Token>) -> Vec<Token> {
    // The nesting depth within the current enum, where 1 is the list of variants.
    let mut enum_depth = None;
    tokens.retain(|token| {
        enum_depth = match (enum_depth, &token.kind) {
            (None, _) => token.is_word("enum").then_some(0_u32),
            (Some(0 | 1), Kind::Punctuation('}')) => None,
            (Some(depth), Kind::Punctuation('{' | '(' | '[')) => Some(depth + 1),
            (Some(depth), Kind::Punctuation('}' | ')' | ']')) => Some(depth.saturating_sub(1)),
            (Some(depth), _) => Some(depth),
        };
        enum_depth != Some(1) || token.word().is_none()
    });
    tokens
}

/// Returns the segments of the path at `at`, and the index after the path and a trailing `::`.
fn read_path(tokens: &[Token], mut at: usize) -> (Path, usize) {
    let mut path = Path::new();
    while let Some(word) = tokens.get(at).and_then(Token::word) {
        path.push(word.to_owned());
        at += 1;
        if !tokens
            .get(at)
            .is_some_and(|t| t.kind == Kind::PathSeparator)
        {
            break;
        }
        at += 1;
    }
    (path, at)
}

/// Returns true if the tokens end with `pub`, `pub(crate)` or another visibility.
fn is_public(before: &[Token]) -> bool {
    before
        .last()
        .is_some_and(|t| t.is_word("pub") || t.is_punctuation(')'))
}

/// Returns false where the item keyword at `at` has another meaning: `const fn`, `*const T` and `&'static T`.
fn is_definition(tokens: &[Token], at: usize) -> bool {
    let in_type = tokens[..at]
        .last()
        .is_some_and(|t| t.is_punctuation('*') || t.is_punctuation('&'));
    !in_type
        && !["fn", "unsafe"]
            .iter()
            .any(|word| tokens[at + 1].is_word(word))
}

/// Returns the type of an `impl` block, or `None` if it implements a trait. `tokens` start after the keyword.
fn inherent_impl_type(tokens: &[Token]) -> Option<Path> {
    let (mut at, mut angles, mut paths) = (0, 0_u32, Vec::new());
    while let Some(token) = tokens
        .get(at)
        .filter(|t| !t.is_punctuation('{') && !t.is_word("where"))
    {
        if angles == 0 && token.word().is_some() {
            let (path, end) = read_path(tokens, at);
            paths.push(path);
            at = end;
            continue;
        }
        let closes = token.is_punctuation('>')
            && !tokens[..at].last().is_some_and(|t| t.is_punctuation('-'));
        angles = (angles + u32::from(token.is_punctuation('<'))).saturating_sub(u32::from(closes));
        at += 1;
    }
    paths.pop().filter(|_| paths.is_empty())
}
