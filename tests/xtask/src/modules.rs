//! Reads the module tree of a crate, and resolves paths to the files that define their items.
//!
//! The resolver follows `crate`, `super`, `self`, imports, renames and globs, but does not expand
//! macros or infer types, so it does not see method calls. `#[cfg(test)]` items and modules are left out.

use std::collections::BTreeMap;

use anyhow::{Context, Result};

use crate::outline::Outline;

/// An index into [`ModuleTree::modules`]. The crate root is 0.
pub(crate) type ModuleId = usize;

#[derive(Debug, Default)]
pub(crate) struct Module {
    pub(crate) file: String,
    pub(crate) outline: Outline,
    /// The directory that holds the files of the child modules.
    directory: String,
    parent: Option<ModuleId>,
    children: BTreeMap<String, ModuleId>,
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
        let outline = Outline::parse(file, text)?;
        self.set_outline(id, outline, sources)
    }

    /// Stores the outline of a module, and reads its children.
    fn set_outline(&mut self, id: ModuleId, mut outline: Outline, sources: &Sources) -> Result<()> {
        for (name, inline) in outline.modules.drain(..) {
            self.read_child(id, &name, inline, sources)?;
        }
        self.modules[id].outline = outline;
        Ok(())
    }

    fn read_child(
        &mut self,
        parent: ModuleId,
        name: &str,
        inline: Option<Outline>,
        sources: &Sources,
    ) -> Result<()> {
        let id = self.modules.len();
        let directory = format!("{}/{name}", self.modules[parent].directory);
        let file = if inline.is_some() {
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
        match inline {
            Some(outline) => self.set_outline(id, outline, sources),
            None => self.read_file(id, sources),
        }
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
                None if at > 0 && self.modules[module].outline.globs.is_empty() => {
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
        if !must_be_module && module.outline.items.contains(name) {
            return Some(Target::Item(id, name.to_owned()));
        }
        if pending
            .iter()
            .any(|(other, other_name)| *other == id && other_name == name)
        {
            return child;
        }
        pending.push((id, name.to_owned()));
        let import = module.outline.imports.get(name);
        let imported = import.map(|path| self.resolve_path(id, path, is_prefix, pending));
        let found = imported.or(child).or_else(|| {
            module.outline.globs.iter().find_map(|glob| {
                match self.resolve_path(id, glob, true, pending) {
                    Target::Module(source) => self.look_up(source, name, is_prefix, pending),
                    Target::Item(..) | Target::Unknown => None,
                }
            })
        });
        pending.pop();
        found
    }
}
