//! Checks that each package builds alone, as `cargo install` builds it: without its dev-dependencies, and without the
//! features that other members of the workspace enable. `tests/install/run.sh` performs the real builds.

use cargo_metadata::{DependencyKind, Metadata};

use crate::finding::Finding;

/// The feature without which a program refuses every bucket at run time.
const S3: &str = "bucket-s3/default";

/// The parts of a manifest that `cargo install` uses.
#[derive(Debug)]
struct Manifest<'a> {
    name: &'a str,
    is_program: bool,
    /// The dependencies other than dev-dependencies.
    dependencies: Vec<&'a str>,
    /// The features that those dependencies are declared with, as `DEPENDENCY/FEATURE`.
    declared: Vec<String>,
    /// The entries of `[features]`, as pairs of a feature and one thing that it enables.
    features: Vec<(&'a str, &'a str)>,
}

impl Manifest<'_> {
    fn enables_by_default(&self, wanted: &str) -> bool {
        let mut enabled = vec!["default"];
        while let Some((_, next)) = self
            .features
            .iter()
            .find(|(from, to)| enabled.contains(from) && !enabled.contains(to))
        {
            enabled.push(next);
        }
        enabled.contains(&wanted) || self.declared.iter().any(|feature| feature == wanted)
    }

    fn faults(&self) -> Vec<String> {
        let mut faults = Vec::new();
        for (feature, entry) in &self.features {
            let dependency = entry
                .split_once('/')
                .map(|(name, _)| name.trim_end_matches('?'));
            if let Some(missing) = dependency.filter(|name| !self.dependencies.contains(name)) {
                faults.push(format!(
                    "feature {feature} names the dev-dependency {missing}, so `cargo install` fails; move it to [dependencies]"
                ));
            }
        }
        if self.is_program
            && self.dependencies.contains(&"bucket-s3")
            && !self.enables_by_default(S3)
        {
            faults.push(format!(
                "`cargo install {}` builds a program without S3 support; enable {S3} by default",
                self.name
            ));
        }
        faults
    }
}

pub(crate) fn check(metadata: &Metadata) -> Vec<Finding> {
    let mut findings = Vec::new();
    for package in &metadata.packages {
        let built = package
            .dependencies
            .iter()
            .filter(|d| d.kind != DependencyKind::Development);
        let features = package.features.iter();
        let manifest = Manifest {
            name: package.name.as_str(),
            is_program: package.targets.iter().any(|target| target.is_bin()),
            dependencies: built
                .clone()
                .map(|d| d.rename.as_deref().unwrap_or(&d.name))
                .collect(),
            declared: built
                .flat_map(|d| d.features.iter().map(|f| format!("{}/{f}", d.name)))
                .collect(),
            features: features
                .flat_map(|(name, all)| all.iter().map(|entry| (name.as_str(), entry.as_str())))
                .collect(),
        };
        let path = &package.manifest_path;
        let file = path.strip_prefix(&metadata.workspace_root).unwrap_or(path);
        findings.extend(manifest.faults().into_iter().map(|text| Finding {
            file: file.to_string(),
            line: 0,
            text,
        }));
    }
    findings
}

#[cfg(test)]
mod test {
    use super::*;

    fn program() -> Manifest<'static> {
        Manifest {
            name: "storaged",
            is_program: true,
            dependencies: vec!["backup", "bucket-s3"],
            declared: Vec::new(),
            features: vec![("s3", S3), ("default", "s3")],
        }
    }

    #[test]
    fn a_feature_of_a_dev_dependency_is_found() {
        let mut it = program();
        assert_eq!(it.faults(), [""; 0]);
        it.dependencies.pop();
        assert!(it.faults()[0].contains("dev-dependency bucket"));
    }

    #[test]
    fn a_program_that_gets_s3_only_from_the_workspace_is_found() {
        let mut it = program();
        it.features.pop();
        assert!(it.faults()[0].contains("without S3 support"));
        it.declared.push(S3.into());
        assert_eq!(it.faults(), [""; 0]);
    }
}
