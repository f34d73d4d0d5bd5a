//! Guest scripts: shell scripts that declare their requirements in `# vm:` lines.
//!
//! ```text
//! # vm: build=nvmf/ram_target build=storaged tool=mdadm module=nbd
//! # vm: disk=1G,serial=log mem=2G cpus=2 limit=120 alone
//! # vm: file=tests/conform/host.sh:/usr/lib/ubs/host.sh
//! ```
//!
//! * `build=PACKAGE` builds that package's program, and `build=PACKAGE/EXAMPLE` builds one of its examples.
//! * `cluster` adds everything that a script with a whole cluster needs, so that such scripts share a boot.
//! * `debian` selects a guest with systemd.
//! * `alone` gives the script its own boot. Otherwise, scripts with equal requirements share one.
//! * A line `# vm: cut` ends a part of the script. The part calls `cut_the_power`, the VM is killed without a shutdown,
//!   and the next part runs in a new boot with the same disks.
//! * `stream=NAME` adds `/dev/virtio-ports/NAME`. Data written there reaches the host immediately, and the next part
//!   finds it in `/streams/NAME`.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use crate::debian;
use crate::kernel::output;
use crate::spec::{Spec, parse_size};

const LIMIT_DEFAULT: Duration = Duration::from_secs(120);
/// The requirements that `cluster` expands to.
const CLUSTER: &str = "build=metad build=storaged build=clientd build=ubsctl build=ubs-verify \
    tool=cp tool=e2fsck tool=fstrim tool=grep tool=mkfs.xfs tool=resize2fs tool=xfs_growfs module=xfs \
    mem=4G disk=4G,serial=cluster file=tests/vm/guest/cluster.sh:/usr/lib/ubs/cluster.sh";

/// A program of this workspace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Build {
    pub package: String,
    pub example: Option<String>,
}

/// A script and its requirements.
#[derive(Clone, Debug)]
pub struct Script {
    /// File name without `.sh`.
    pub name: String,
    pub text: String,
    pub builds: Vec<Build>,
    /// All requirements except the programs to build.
    pub spec: Spec,
    pub limit: Duration,
    pub alone: bool,
}

/// The line that separates two parts of a script.
const CUT: &str = "# vm: cut\n";
/// Environment variables of the host with this prefix are exported to scripts.
const EXPORTED_PREFIX: &str = "UBS_TEST_";

impl Script {
    /// Splits the script at its power cuts. A script without a cut has one part.
    pub fn parts(&self) -> Vec<String> {
        let variables: String = std::env::vars()
            .filter(|(name, _)| name.starts_with(EXPORTED_PREFIX))
            .map(|(name, value)| format!("export {name}='{}'\n", value.replace('\'', "")))
            .collect();
        let parts = self.text.split(CUT);
        parts.map(|part| format!("{variables}{part}")).collect()
    }

    /// Reads `path` and parses its `# vm:` lines. Sources in `file=` are relative to `workspace`.
    ///
    /// # Errors
    /// The file cannot be read, or it has an invalid requirement.
    pub fn load(path: &Path, workspace: &Path) -> Result<Self> {
        let text =
            fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
        let name = path
            .file_stem()
            .map(|s| s.to_string_lossy().into_owned())
            .unwrap_or_default();
        let at = || format!("{}: # vm:", path.display());
        let mut script = Self::parse(name, text).with_context(at)?;
        for file in &mut script.spec.files {
            file.source = workspace.join(&file.source);
        }
        Ok(script)
    }

    fn parse(name: String, text: String) -> Result<Self> {
        let mut script = Self {
            name,
            builds: Vec::new(),
            spec: Spec::default(),
            limit: LIMIT_DEFAULT,
            alone: false,
            text: String::new(),
        };
        for line in text.lines() {
            let Some(words) = line.strip_prefix("# vm:") else {
                continue;
            };
            for word in words.split_whitespace() {
                script.need(word)?;
            }
        }
        script.builds.sort();
        script.builds.dedup();
        script.spec.name_disks()?;
        script.text = text;
        Ok(script)
    }

    fn need(&mut self, word: &str) -> Result<()> {
        match word.split_once('=') {
            Some(("build", what)) => {
                let (package, example) = match what.split_once('/') {
                    Some((package, example)) => (package, Some(example.to_owned())),
                    None => (what, None),
                };
                self.builds.push(Build {
                    package: package.to_owned(),
                    example,
                });
            }
            Some(("file", what)) => self.spec.files.push(what.parse()?),
            Some(("disk", what)) => self.spec.disks.push(what.parse()?),
            Some(("tool", name)) => self.spec.tools.push(name.to_owned()),
            Some(("module", name)) => self.spec.modules.push(name.to_owned()),
            Some(("mem", size)) => self.spec.memory_bytes = parse_size(size)?,
            Some(("cpus", count)) => {
                self.spec.cpus = count.parse().context("cpus: expected a number")?
            }
            Some(("limit", s)) => {
                self.limit =
                    Duration::from_secs(s.parse().context("limit: expected a number of seconds")?);
            }
            Some(("stream", name)) => self.spec.streams.push(name.to_owned()),
            None if word == "cluster" => {
                for word in CLUSTER.split_whitespace() {
                    self.need(word)?;
                }
            }
            None if word == "debian" => self.spec.debian = Some(debian::cached()?),
            None if word == "alone" => self.alone = true,
            None if word == "cut" => self.alone = true,
            _ => bail!(
                "{word:?} is not one of build, file, disk, stream, tool, module, mem, cpus, \
                 limit, cluster, debian, alone, cut"
            ),
        }
        Ok(())
    }
}

/// Loads all `*.sh` files of a directory, sorted by name.
///
/// # Errors
/// The directory or a script cannot be read.
pub fn load_folder(dir: &Path, workspace: &Path) -> Result<Vec<Script>> {
    let entries = fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))?;
    let mut paths = entries
        .map(|e| Ok(e?.path()))
        .collect::<Result<Vec<PathBuf>>>()?;
    paths.retain(|p| p.extension().is_some_and(|e| e == "sh"));
    paths.sort();
    paths.iter().map(|p| Script::load(p, workspace)).collect()
}

/// Builds programs with cargo and returns their paths. `UBS_VM_PROFILE` selects a profile other than debug.
///
/// # Errors
/// The build failed. The error includes cargo's messages.
pub fn build_programs(workspace: &Path, builds: &[Build]) -> Result<Vec<PathBuf>> {
    let wanted: BTreeSet<&Build> = builds.iter().collect();
    if wanted.is_empty() {
        return Ok(Vec::new());
    }
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    // `cargo test` sets these for the test. The build script of ring watches them, so each change rebuilds most crates.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(&name);
        }
    }
    command.current_dir(workspace).args([
        "build",
        "-q",
        "--message-format=json-render-diagnostics",
        // Use the same features as the other tests, so that dependencies are built only once.
        "--workspace",
    ]);
    for build in &wanted {
        match &build.example {
            Some(example) => command.args(["--example", example]),
            None => command.args(["--bin", &build.package]),
        };
    }
    if let Ok(profile) = std::env::var("UBS_VM_PROFILE") {
        command.args(["--profile", &profile]);
    }
    let messages = output(&mut command).with_context(|| format!("building {builds:?}"))?;
    let paths = executables(&messages);
    ensure!(
        paths.len() == wanted.len(),
        "building {wanted:?} produced only {paths:?}"
    );
    Ok(paths)
}

/// Returns the `executable` paths in cargo's JSON messages.
fn executables(messages: &str) -> Vec<PathBuf> {
    messages
        .lines()
        .filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok())
        .filter_map(|message| message.get("executable")?.as_str().map(PathBuf::from))
        .collect()
}

#[cfg(test)]
mod test {
    use super::*;

    fn parse(header: &str) -> Result<Script> {
        Script::parse("x".into(), format!("#!/bin/sh\n{header}\ntrue\n"))
    }

    #[test]
    fn header_lines_declare_the_requirements() {
        let script = parse(
            "# vm: build=nvmf/ram_target build=storaged disk=1G,serial=a\n# vm: limit=7 alone",
        )
        .expect("a good header");
        assert_eq!(script.builds[0].example.as_deref(), Some("ram_target"));
        assert_eq!(
            (script.builds[1].package.as_str(), &script.builds[1].example),
            ("storaged", &None)
        );
        assert_eq!(script.spec.disks[0].serial, "a");
        assert_eq!((script.limit, script.alone), (Duration::from_secs(7), true));
    }

    #[test]
    fn cluster_scripts_have_equal_requirements() {
        let one = parse("# vm: cluster limit=7").expect("a good header");
        let other = parse("# vm: cluster").expect("a good header");
        assert_eq!((one.spec, one.builds), (other.spec, other.builds));
        assert!(!one.alone);
    }

    #[test]
    fn a_cut_ends_a_part() {
        let script = parse("# vm: stream=j\necho 1\n# vm: cut\necho 2").expect("a good header");
        let parts = script.parts();
        assert!(parts.len() == 2 && parts[0].contains("echo 1") && parts[1].contains("echo 2"));
        assert!(script.alone && script.spec.streams == ["j"]);
        assert_eq!(parse("").expect("a good header").parts().len(), 1);
    }

    #[test]
    fn invalid_requirements_are_refused() {
        for bad in [
            "# vm: colour=red",
            "# vm: alon",
            "# vm: disk=big",
            "# vm: limit=soon",
        ] {
            assert!(parse(bad).is_err(), "{bad:?} was accepted");
        }
    }

    #[test]
    fn programs_are_found_in_cargos_messages() {
        let messages = "{\"reason\":\"compiler-artifact\",\"executable\":null}\n\
                        {\"reason\":\"compiler-artifact\",\"executable\":\"/t/debug/examples/a\"}\n";
        assert_eq!(
            executables(messages),
            [PathBuf::from("/t/debug/examples/a")]
        );
    }
}
