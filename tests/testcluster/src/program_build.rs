//! Builds the programs that tests start. Cargo builds only those of the tested package, so without this step a test
//! would find the others missing or outdated.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

/// These are built together, because `ubsctl dev up` starts the daemons that are beside it.
const PROGRAMS: [&str; 5] = ["clientd", "metad", "storaged", "ubs-rescue", "ubsctl"];
/// A script that has just built the programs sets this to 1, so that its test processes do not each run cargo.
const BUILT_VARIABLE: &str = "UBS_PROGRAMS_BUILT";

static BUILD: LazyLock<Result<(), String>> = LazyLock::new(build);

/// Returns the directory of the build profile, such as `target/debug`. Test programs are in a subdirectory of it.
pub(crate) fn profile_dir() -> PathBuf {
    let test = std::env::current_exe().unwrap();
    let is_subdirectory = |dir: &&Path| dir.ends_with("deps") || dir.ends_with("build");
    let found = test
        .ancestors()
        .find(is_subdirectory)
        .and_then(Path::parent);
    found
        .expect("the test program is in Cargo's build directory")
        .to_owned()
}

/// Returns the path of an up-to-date program of the workspace.
pub fn program(name: &str) -> PathBuf {
    assert!(
        PROGRAMS.contains(&name),
        "add {name} to PROGRAMS in {}",
        file!()
    );
    if let Err(reason) = &*BUILD {
        panic!("cannot build the programs that the test starts: {reason}");
    }
    profile_dir().join(name)
}

/// Builds the programs now if this is a test of one of them, so that the build does not count against a timeout.
pub(crate) fn build_before_timeouts() {
    if let Ok(package) = std::env::var("CARGO_PKG_NAME")
        && PROGRAMS.contains(&package.as_str())
    {
        program(&package);
    }
}

fn build() -> Result<(), String> {
    if std::env::var_os(BUILT_VARIABLE).is_some_and(|value| value == "1") {
        return Ok(());
    }
    let mut cargo = build_command(&profile_dir());
    match cargo.status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!(
            "`cargo build` ended with {status}; see its messages"
        )),
        Err(error) => Err(format!("{}: {error}", cargo.get_program().display())),
    }
}

fn build_command(profile_dir: &Path) -> Command {
    let mut cargo = Command::new(env!("CARGO"));
    // `cargo test` sets these for the test. The build script of ring watches them, so they would rebuild most crates.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(&name);
        }
    }
    cargo.current_dir(env!("CARGO_MANIFEST_DIR"));
    cargo.args(["build", "--workspace"]);
    cargo.args(PROGRAMS.map(|name| format!("--bin={name}")));
    let mut target_dir = profile_dir.parent().unwrap();
    // With an explicit target, the profiles are in a directory such as `target/x86_64-unknown-linux-gnu`.
    let name = target_dir.file_name().unwrap_or_default().to_string_lossy();
    if name.starts_with(&format!("{}-unknown-linux-", std::env::consts::ARCH)) {
        cargo.args(["--target", &name]);
        target_dir = target_dir.parent().unwrap();
    }
    cargo.arg("--target-dir").arg(target_dir);
    if !profile_dir.ends_with("debug") {
        cargo.arg("--profile").arg(profile_dir.file_name().unwrap());
    }
    cargo
}
