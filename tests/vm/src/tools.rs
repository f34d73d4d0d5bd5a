//! Finds the tools that are copied to the guest. A few are downloaded or built, and cached, if the host lacks them.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::kernel::{cache_home, output, unpack_debs};

/// Looks for a program in the PATH, and then in the system directories.
pub(crate) fn find_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let system_dirs = ["/usr/sbin", "/sbin", "/usr/bin", "/bin"].map(PathBuf::from);
    std::env::split_paths(&path)
        .chain(system_dirs)
        .map(|dir| dir.join(name))
        .find(|p| fs::metadata(p).is_ok_and(|m| m.is_file() && m.permissions().mode() & 0o111 != 0))
}

/// Tools whose installation would change the host (units, udev rules), as program and package.
const UNPACKED: &[(&str, &str)] = &[
    ("mdadm", "mdadm"),
    ("nbd-client", "nbd-client"),
    ("udevadm", "udev"),
];

/// Third-party programs that are built from crates, as program, crate with version, and features.
const CRATES: &[(&str, &str, &str)] = &[("s3s-fs", "s3s-fs@0.17.0", "binary")];

/// Static programs from conda-forge, as program and package.
const CONDA: &[(&str, &str)] = &[("minio", "minio-server")];

/// Returns the host path of a tool. A missing tool is fetched if `UNPACKED`, `CONDA` or `CRATES` lists it.
pub(crate) fn tool(name: &str) -> Result<PathBuf> {
    if let Some(path) = find_program(name) {
        return Ok(path);
    }
    if let Some((_, package)) = UNPACKED.iter().find(|(tool, _)| *tool == name) {
        return unpacked_tool(name, package);
    }
    if let Some((_, package)) = CONDA.iter().find(|(tool, _)| *tool == name) {
        return conda_tool(name, package);
    }
    let wanted = CRATES.iter().find(|(tool, ..)| *tool == name);
    let (_, published, features) =
        wanted.with_context(|| format!("{name} is not installed on this host (`make deps`)"))?;
    built_tool(name, published, features)
}

/// Builds a tool from crates.io, in the same cache as the S3 servers of `tests/conform/s3.sh`.
fn built_tool(name: &str, published: &str, features: &str) -> Result<PathBuf> {
    let root = cache_home()?.join("ublkstor/s3");
    let program = root.join("bin").join(name);
    if !program.exists() {
        eprintln!("vm: building {published} (once)");
        let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
        let mut install = Command::new(cargo);
        install.args(["install", "-q", "--locked", "--features", features]);
        install.arg("--root").arg(&root);
        install.arg("--target-dir").arg(root.join("build"));
        output(install.arg(published))
            .with_context(|| format!("{name} is not installed, and cannot be built"))?;
    }
    Ok(program)
}

/// Installs a package from conda-forge into the cache.
fn conda_tool(name: &str, package: &str) -> Result<PathBuf> {
    let root = cache_home()?.join("ublkstor/vm/tools").join(package);
    let program = root.join("bin").join(name);
    if !program.exists() {
        let mut create = Command::new("micromamba");
        create.args(["create", "-q", "-y", "-c", "conda-forge", package, "-p"]);
        output(create.arg(&root)).with_context(|| {
            format!("{name} is not installed; install it, or micromamba to download it")
        })?;
    }
    Ok(program)
}

/// Downloads and unpacks the Debian package of a tool, without installing it.
fn unpacked_tool(name: &str, package: &str) -> Result<PathBuf> {
    let cache = cache_home()?.join("ublkstor/vm/tools");
    fs::create_dir_all(&cache)?;
    let root = cache.join(package);
    if !root.exists() {
        let work = tempfile::tempdir_in(&cache)?;
        output(
            Command::new("apt-get")
                .args(["-q", "download", package])
                .current_dir(work.path()),
        )
        .with_context(|| {
            format!("{name} is not installed, and the package {package} cannot be downloaded")
        })?;
        let unpacked = work.path().join("root");
        unpack_debs(work.path(), &unpacked)?;
        if let Err(reason) = fs::rename(&unpacked, &root) {
            ensure!(root.exists(), "cannot cache {package}: {reason}"); // a concurrent run cached it first
        }
    }
    let candidates = ["usr/sbin", "sbin", "usr/bin", "bin"].map(|dir| root.join(dir).join(name));
    candidates
        .into_iter()
        .find(|p| p.is_file())
        .with_context(|| format!("package {package} does not contain {name}"))
}
