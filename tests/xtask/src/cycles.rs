//! Checks that no import cycle within a crate has more than three files.
//!
//! A file depends on the files that define the items that it imports or names. A cycle is a strongly connected
//! component of that graph. `mod` declarations and re-exports are not dependencies, and test code is not checked.
//!
//! There is one exception. A child module with an inherent `impl` block for an ancestor's type continues the
//! definition of that type, so naming that type is not a dependency. Every other item that the child takes from the
//! ancestor counts, because such an item can move to a file that both import.
//!
//! The check does not see method calls.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;

use crate::finding::Finding;
use crate::modules::{ModuleTree, Sources, Target};

const CYCLE_FILES_MAX: usize = 3;

/// The names of the imported items, by importing file and then by defining file.
type Graph<'a> = BTreeMap<&'a str, BTreeMap<&'a str, BTreeSet<String>>>;

/// Reports each cycle that is too large in the crate whose root is `root_file`.
pub(crate) fn check(root_file: &str, sources: &Sources) -> Result<Vec<Finding>> {
    let tree = ModuleTree::read(root_file, sources)?;
    let graph = dependencies(&tree);
    let too_large = cycles(&graph)
        .into_iter()
        .filter(|files| files.len() > CYCLE_FILES_MAX);
    Ok(too_large
        .map(|files| describe(root_file, &graph, files))
        .collect())
}

fn dependencies(tree: &ModuleTree) -> Graph<'_> {
    let mut graph = Graph::new();
    for (id, module) in tree.modules.iter().enumerate() {
        let implemented: Vec<_> = module
            .outline
            .implemented
            .iter()
            .map(|path| tree.resolve(id, path))
            .collect();
        for path in &module.outline.references {
            let target = tree.resolve(id, path);
            let Target::Item(owner, name) = &target else {
                continue;
            };
            let continues_definition =
                implemented.contains(&target) && tree.is_ancestor(*owner, id);
            let defining_file = &tree.modules[*owner].file;
            if *defining_file != module.file && !continues_definition {
                let imports = graph.entry(&module.file).or_default();
                imports
                    .entry(defining_file)
                    .or_default()
                    .insert(name.clone());
            }
        }
    }
    graph
}

/// Returns the strongly connected components, each as a sorted list of files.
fn cycles<'a>(graph: &Graph<'a>) -> BTreeSet<Vec<&'a str>> {
    let reach: BTreeMap<_, _> = graph
        .keys()
        .map(|&file| (file, reachable(graph, file)))
        .collect();
    let component = |(file, reached): (&&'a str, &BTreeSet<&'a str>)| {
        let leads_back = |other: &&str| reach.get(other).is_some_and(|r| r.contains(file));
        reached.iter().copied().filter(leads_back).collect()
    };
    reach.iter().map(component).collect()
}

fn reachable<'a>(graph: &Graph<'a>, start: &'a str) -> BTreeSet<&'a str> {
    let (mut reached, mut pending) = (BTreeSet::from([start]), vec![start]);
    while let Some(file) = pending.pop() {
        let imported = graph.get(file).into_iter().flat_map(BTreeMap::keys);
        pending.extend(imported.filter(|&&next| reached.insert(next)));
    }
    reached
}

/// Orders the files of a cycle so that few items are imported from later files. Those imports close the cycle.
///
/// The best order is expensive to find, so this moves one file at a time for as long as a move lowers the count.
fn layer_order<'a>(graph: &Graph<'a>, mut files: Vec<&'a str>) -> Vec<&'a str> {
    let items = |from: &str, to: &str| graph[from].get(to).map_or(0, BTreeSet::len);
    let mut improved = true;
    while improved {
        improved = false;
        for file in files.clone() {
            let current = files
                .iter()
                .position(|f| *f == file)
                .expect("the order keeps all files");
            files.remove(current);
            let cost = |at: usize| {
                let of_earlier: usize = files[..at].iter().map(|other| items(other, file)).sum();
                of_earlier
                    + files[at..]
                        .iter()
                        .map(|other| items(file, other))
                        .sum::<usize>()
            };
            let best = (0..=files.len())
                .min_by_key(|&at| (cost(at), at != current))
                .unwrap_or(current);
            improved |= best != current;
            files.insert(best, file);
        }
    }
    files
}

fn describe(root_file: &str, graph: &Graph<'_>, files: Vec<&str>) -> Finding {
    let directory = root_file.trim_end_matches(|c| c != '/');
    let short = |file: &str| file.strip_prefix(directory).unwrap_or(file).to_owned();
    let files = layer_order(graph, files);
    let names: Vec<_> = files.iter().map(|file| short(file)).collect();
    let mut lines = vec![
        format!(
            "import cycle of {} files (the limit is {CYCLE_FILES_MAX}): {}",
            files.len(),
            names.join(", ")
        ),
        "these imports close it; move their items to a file that both sides can import:".to_owned(),
    ];
    for (at, from) in files.iter().enumerate() {
        for to in &files[at + 1..] {
            if let Some(items) = graph[from].get(to) {
                let items: Vec<_> = items.iter().map(String::as_str).collect();
                lines.push(format!(
                    "{} imports {} from {}",
                    short(from),
                    items.join(", "),
                    short(to)
                ));
            }
        }
    }
    Finding {
        file: root_file.to_owned(),
        line: 0,
        text: lines.join("\n    "),
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn sources(files: &[(&str, &str)]) -> Sources {
        files
            .iter()
            .map(|(name, text)| (format!("src/{name}.rs"), (*text).to_owned()))
            .collect()
    }

    /// Returns the findings for a crate in which `a` imports `b`, `b` imports `c`, and `c` imports `d`.
    fn chain(c: &str, d: &str) -> Vec<Finding> {
        let files = [
            ("lib", "mod a; mod b; mod c; mod d;"),
            ("a", "use crate::b::{B, B2}; struct A;"),
            ("b", "use crate::c::{C, C2}; struct B; struct B2;"),
            (
                "c",
                &format!("use crate::d::{{D, D2}}; struct C; struct C2; {c}"),
            ),
            ("d", &format!("struct D; struct D2; {d}")),
        ];
        check("src/lib.rs", &sources(&files)).unwrap()
    }

    /// Returns all dependencies as `FROM > TO: ITEM`.
    fn edges(files: &[(&str, &str)]) -> Vec<String> {
        let tree = ModuleTree::read("src/lib.rs", &sources(files)).unwrap();
        let mut edges = Vec::new();
        for (from, imports) in dependencies(&tree) {
            for (to, items) in imports {
                edges.extend(items.iter().map(|item| format!("{from} > {to}: {item}")));
            }
        }
        edges
            .iter()
            .map(|edge| edge.replace("src/", "").replace(".rs", ""))
            .collect()
    }

    #[test]
    fn a_cycle_of_four_files_is_reported_with_the_import_that_closes_it() {
        let findings = chain("", "use crate::a::A;");
        assert_eq!(findings.len(), 1);
        let lines: Vec<_> = findings[0].text.lines().map(str::trim).collect();
        assert_eq!(
            lines[0],
            "import cycle of 4 files (the limit is 3): d.rs, c.rs, b.rs, a.rs"
        );
        assert_eq!(lines[2..], ["d.rs imports A from a.rs"]);
    }

    #[test]
    fn chains_and_cycles_of_three_files_are_accepted() {
        assert_eq!(chain("", ""), []);
        assert_eq!(chain("", "use crate::b::B;"), []);
        assert_eq!(chain("use crate::a::A;", ""), []);
    }

    #[test]
    fn small_cycles_that_share_a_file_count_as_one() {
        assert_eq!(chain("use crate::a::A;", "use crate::c::C;").len(), 1);
    }

    #[test]
    fn every_form_of_import_is_a_dependency() {
        for text in [
            "use super::a::A as Other;",
            "use crate::{b::{self}, a::{A,},};",
            "use crate::a::{self as other}; fn f(_: &'static other::A) {}",
            "use crate::a::*; const fn f() -> A {}",
            "fn f() { crate::a::A::new(); }",
            "fn f() { self::super::a::A::new(); }",
            "mod inner { use super::super::a::A; }",
            "struct S { #[cfg(test)] x: u8 } use crate::a::A;",
        ] {
            assert_eq!(chain("", text).len(), 1, "{text}");
        }
    }

    #[test]
    fn tests_comments_and_unused_globs_are_not_dependencies() {
        for text in [
            "#[cfg(test)] mod test { use crate::a::A; }",
            "#[cfg(test)] mod test;",
            "/// See [`crate::a::A`].\nstruct S;",
            "use crate::a::*;",
            "use other::a::A;",
        ] {
            assert_eq!(chain("", text), [], "{text}");
        }
    }

    #[test]
    fn re_exports_resolve_to_the_defining_file() {
        let files = [
            (
                "lib",
                "mod a; mod run; mod user; pub use a::*; pub(crate) use run::run; use std::fmt;",
            ),
            (
                "a/mod",
                "mod inner; pub use self::inner::{Real as Alias, Generated};",
            ),
            ("a/inner", "pub struct Real; define!(Generated);"),
            ("run", "pub fn run() {}"),
            ("user", "use crate::{Alias, Generated, fmt, run};"),
        ];
        assert_eq!(
            edges(&files),
            [
                "user > a/inner: Generated",
                "user > a/inner: Real",
                "user > run: run"
            ]
        );
    }

    #[test]
    fn a_file_depends_on_a_re_export_that_it_also_uses() {
        let lib = "mod a; pub use a::{A, f, g}; fn h(g: A) { f(g); g.g(); }";
        let files = [
            ("lib", lib),
            ("a", "use super::*; struct A; fn f() {} fn g() {}"),
        ];
        assert_eq!(edges(&files), ["lib > a: A", "lib > a: f"]);
    }

    #[test]
    fn a_variant_is_not_the_type_of_the_same_name() {
        let lib = "mod a; pub use a::*; enum E { A, B(C) } struct S { d: D }";
        let files = [
            ("lib", lib),
            ("a", "struct A; struct B; struct C; struct D;"),
        ];
        assert_eq!(edges(&files), ["lib > a: C", "lib > a: D"]);
    }

    #[test]
    fn only_the_ancestors_type_that_a_child_implements_is_exempt() {
        let files = [
            ("lib", "mod core; mod outsider;"),
            (
                "core",
                "mod part; mod traits; mod user; struct Core; struct Event;",
            ),
            (
                "core/part",
                "use super::{Core, Event}; impl<F: Fn() -> u8> Core<F> {}",
            ),
            ("core/traits", "use super::Core; impl Drop for Core {}"),
            ("core/user", "use super::Core;"),
            ("outsider", "impl crate::core::Core {}"),
        ];
        let expected = [
            "core/part > core: Event",
            "core/traits > core: Core",
            "core/user > core: Core",
            "outsider > core: Core",
        ];
        assert_eq!(edges(&files), expected);
    }

    #[test]
    fn a_missing_module_file_is_an_error() {
        assert!(check("src/lib.rs", &sources(&[("lib", "mod a;")])).is_err());
    }
}
