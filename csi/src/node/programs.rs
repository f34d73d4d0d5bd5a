//! Runs the external programs that create, check, grow, trim and mount file systems. Each runs to completion on a
//! blocking thread.

use crate::core::stage::Fs;
use std::ffi::OsStr;
use std::io::{self, ErrorKind, Write as _};
use std::path::Path;
use std::process::{Command, Output, Stdio};
use tonic::Status;

/// The exit code of `e2fsck` after it has repaired the file system. It exits with 0 if the file system is clean.
const REPAIRED: i32 = 1;
/// The exit code of `blkid` if it recognizes nothing on a device.
const NOTHING_FOUND: i32 = 2;

/// Runs a program with `input` as its standard input, and returns its output.
pub(super) async fn run(program: &str, args: &[&OsStr], input: &str) -> Result<Output, Status> {
    let mut command = Command::new(program);
    command.args(args);
    // With the new mount API, libmount 2.41 records `_netdev` under the mount's ID in this container. The node's copy
    // of the mount has another ID, so its systemd would not find the record. With mount(2), the record has no ID.
    command.env("LIBMOUNT_FORCE_MOUNT2", "always");
    let input = input.to_owned();
    let ended = tokio::task::spawn_blocking(move || run_with_input(command, &input)).await;
    let ended = ended.map_err(|error| Status::internal(error.to_string()))?;
    ended.map_err(|error| {
        Status::internal(format!(
            "cannot run {program}: {error}; check that it is installed"
        ))
    })
}

fn run_with_input(mut command: Command, input: &str) -> io::Result<Output> {
    let command = command.stdin(Stdio::piped());
    let mut child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let mut to = child.stdin.take().expect("it is piped");
    match to.write_all(input.as_bytes()) {
        // A broken pipe means that the program exited without reading its input. Its output explains why.
        Err(error) if error.kind() != ErrorKind::BrokenPipe => return Err(error),
        _ => drop(to),
    }
    child.wait_with_output()
}

/// Builds the error for a failed program from its command line, its exit status and its output.
pub(super) fn failed(program: &str, args: &[&OsStr], ended: &Output) -> Status {
    let output = [&ended.stderr, &ended.stdout].map(|output| String::from_utf8_lossy(output));
    let output = output.iter().find(|output| !output.trim().is_empty());
    let output = output.map_or("nothing", |output| output.trim());
    let args = args.join(OsStr::new(" "));
    Status::internal(format!(
        "{program} {} failed ({}): {output}",
        args.display(),
        ended.status
    ))
}

pub(super) async fn succeed(program: &str, args: &[&OsStr], input: &str) -> Result<(), Status> {
    let ended = run(program, args, input).await?;
    if ended.status.success() {
        return Ok(());
    }
    Err(failed(program, args, &ended))
}

/// Creates a file system, which destroys any data on the device. The discard pass is skipped, because the volume has no
/// data to discard. ext4 reserves no blocks for root, so that a pod of any user can fill its claim.
pub(super) async fn format(fs: Fs, device: &Path) -> Result<(), Status> {
    let (program, options): (&str, &[&str]) = match fs {
        Fs::Ext4 => ("mkfs.ext4", &["-F", "-Enodiscard", "-m0"]),
        Fs::Xfs => ("mkfs.xfs", &["-f", "-K"]),
    };
    let options = options.iter().map(OsStr::new);
    let args: Vec<&OsStr> = options.chain([device.as_os_str()]).collect();
    succeed(program, &args, "").await
}

/// Checks a file system and repairs the effects of a power loss. XFS does that itself when it is mounted.
pub(super) async fn check(fs: Fs, device: &Path) -> Result<(), Status> {
    if fs == Fs::Xfs {
        return Ok(());
    }
    let args = [OsStr::new("-p"), device.as_os_str()];
    let ended = run("e2fsck", &args, "").await?;
    if ended.status.code().is_some_and(|code| code <= REPAIRED) {
        return Ok(());
    }
    Err(failed("e2fsck", &args, &ended))
}

/// Detects the type of a device's content. Returns an empty string if nothing is recognized.
pub(super) async fn probe(device: &Path) -> Result<String, Status> {
    let args = ["-p", "-s", "TYPE", "-o", "value"].map(OsStr::new);
    let args: Vec<&OsStr> = args.into_iter().chain([device.as_os_str()]).collect();
    let ended = run("blkid", &args, "").await?;
    if ended.status.success() || ended.status.code() == Some(NOTHING_FOUND) {
        return Ok(String::from_utf8_lossy(&ended.stdout).trim().to_owned());
    }
    Err(failed("blkid", &args, &ended))
}

/// Mounts a file system with `_netdev`, so that systemd unmounts it before it stops clientd. systemd reads that option
/// from the record that `mount` keeps.
pub(super) async fn mount(
    fs: Fs,
    device: &Path,
    at: &Path,
    options: &[String],
) -> Result<(), Status> {
    let mut all = vec!["_netdev"];
    if fs == Fs::Xfs {
        all.push("nouuid"); // a clone has the UUID of its source
    }
    all.extend(options.iter().map(String::as_str));
    let all = all.join(",");
    let args = ["-t", fs.name(), "-o", &all].map(OsStr::new);
    let paths = [device.as_os_str(), at.as_os_str()];
    let args: Vec<&OsStr> = args.into_iter().chain(paths).collect();
    succeed("mount", &args, "").await
}

/// Bind-mounts a mount or a device at another path. This also uses `_netdev`, because systemd unmounts each mount point
/// separately, and all of them must be unmounted before clientd stops.
pub(super) async fn bind(from: &Path, to: &Path, read_only: bool) -> Result<(), Status> {
    let options = if read_only {
        "bind,_netdev,ro"
    } else {
        "bind,_netdev"
    };
    let args = ["-o", options].map(OsStr::new);
    let paths = [from.as_os_str(), to.as_os_str()];
    let args: Vec<&OsStr> = args.into_iter().chain(paths).collect();
    succeed("mount", &args, "").await
}

/// Unmounts a path. If the mount is in use, it stays and the error names it.
pub(super) async fn unmount(path: &Path) -> Result<(), Status> {
    let args = [path.as_os_str()];
    let ended = run("umount", &args, "").await?;
    if ended.status.success() {
        return Ok(());
    }
    let reason = failed("umount", &args, &ended);
    Err(Status::failed_precondition(format!(
        "{}; stop the process that uses it",
        reason.message()
    )))
}

/// Grows a mounted file system to the size of its device.
pub(super) async fn grow(kind: &str, device: &Path, at: &Path) -> Result<(), Status> {
    match kind {
        "ext4" => succeed("resize2fs", &[device.as_os_str()], "").await,
        "xfs" => succeed("xfs_growfs", &[at.as_os_str()], "").await,
        _ => Ok(()), // not a file system that the driver creates
    }
}

/// Discards the free blocks in a range of a mounted file system, or up to its end if there is no length. Gaps that are
/// smaller than an extent of a store would free nothing, and are skipped.
pub(super) async fn trim(at: &Path, offset: u64, length: Option<u64>) -> Result<(), Status> {
    let mut options = vec!["--minimum=64KiB".to_owned(), format!("--offset={offset}")];
    options.extend(length.map(|length| format!("--length={length}")));
    let args: Vec<&OsStr> = options
        .iter()
        .map(OsStr::new)
        .chain([at.as_os_str()])
        .collect();
    succeed("fstrim", &args, "").await
}

#[cfg(test)]
mod test {
    use super::*;

    #[tokio::test]
    async fn programs_are_told_to_use_the_classic_mount_call() {
        let ended = run("printenv", &[OsStr::new("LIBMOUNT_FORCE_MOUNT2")], "").await;
        assert_eq!(ended.unwrap().stdout, b"always\n");
    }
}
