//! Builds the guest's root disk: copies host files into a tree with Debian's layout, and turns it into an ext4 image
//! without mounting anything.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Component, Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use crate::debian;
use crate::kernel::{Kernel, output};
use crate::spec::Spec;
use crate::tools::{find_program, tool};

/// The kernel finds the root partition by the disk signature, because NVMe disks are numbered in random order.
pub(crate) const ROOT_PARTUUID: &str = "ec0ec0ec-01";
const DISK_SIGNATURE: u32 = 0xec0e_c0ec;
const SECTOR_BYTES: u64 = 512;
const PARTITION_START_BYTES: u64 = 1 << 20;
/// A Debian system has tens of thousands of files.
const INODES: &str = "65536";
/// Free space for what scripts write outside of data disks.
const SPARE_BYTES: u64 = 512 << 20;
/// The same for a Debian system, whose scripts install and upgrade unoptimized packages.
const DEBIAN_SPARE_BYTES: u64 = 2 << 30;

/// Tools that every script may rely on. Tools that start other programs are not taken from busybox, which would start
/// its own applets instead of the tools in the PATH.
const TOOLS: &[&str] = &[
    "blkdiscard",
    "blockdev",
    "chroot",
    "dash",
    "e2fsck",
    "env",
    "fio",
    "flock",
    "ip",
    "losetup",
    "mke2fs",
    "mount",
    "nice",
    "nohup",
    "nvme",
    "prlimit",
    "setsid",
    "taskset",
    "timeout",
    "umount",
    "xargs",
];
/// Tools that are included if the host has them. A script that needs one declares `tool=NAME`.
const OPTIONAL_TOOLS: &[&str] = &[
    "bash",
    "dmsetup",
    "findmnt",
    "lsblk",
    "mkfs.xfs",
    "nsenter",
    "setpriv",
    "strace",
    "tc",
    "unshare",
    "wipefs",
    "xfs_repair",
];
/// Modules that every script may load. A module that the kernel lacks is skipped.
const MODULES: &[&str] = &[
    "brd",
    "bridge",
    "dm-crypt",
    "dm-delay",
    "dm-flakey",
    "dm-log-writes",
    "dm-mod",
    "ecb",
    "loop",
    "nbd",
    "null_blk",
    "nvme-loop",
    "nvme-tcp",
    "nvmet",
    "nvmet-tcp",
    "raid1",
    "sch_netem",
    "ublk_drv",
    "veth",
    "virtio_console",
    "virtio_pci",
    "xfs",
];

/// The guest's NVMe host ID.
const HOST_UUID: &str = "0a6b9f3c-52f1-4c5e-9d0e-6d2f6d0e7a11";

const INIT: &str = include_str!("../guest/init.sh");
const AGENT: &str = include_str!("../guest/agent.sh");
/// Limits udev's coldplug to the devices that tests use. Scanning hundreds of terminals and memory blocks takes half a
/// minute under emulation.
const COLDPLUG: &str = "[Service]\nExecStart=\nExecStart=udevadm trigger --type=devices --action=add \
    --subsystem-match=block --subsystem-match=net --subsystem-match=virtio-ports --prioritized-subsystem=block\n";
/// The unit that starts the agent in a guest with systemd.
const AGENT_UNIT: &str = include_str!("../guest/agent.service");
const LIBRARY: &str = include_str!("../../lib.sh");
const PRELUDE: &str = include_str!("../guest/prelude.sh");

/// Writes the root image for `spec` to `image`, using `work` as a scratch directory.
///
/// # Errors
/// A tool, program, file or module is missing, or the disk is full.
pub fn build(kernel: &Kernel, spec: &Spec, work: &Path, image: &Path) -> Result<()> {
    let root = work.join("root");
    let mut tree = match &spec.debian {
        Some(tar) => {
            debian::provide(tar)?;
            let mut tree = Tree::of_debian(&root, tar)?;
            for name in &spec.tools {
                tree.add_elf(&tool(name)?, &format!("usr/local/bin/{name}"), false)?;
            }
            tree
        }
        None => Tree::of_tools(&root, spec)?,
    };
    for program in &spec.programs {
        tree.add_program(program)?;
    }
    for file in &spec.files {
        tree.add_file(&file.source, &file.target)?;
    }
    tree.add_modules(kernel, spec)?;
    tree.write("usr/lib/ubs/agent.sh", AGENT, 0o755)?;
    tree.write("usr/lib/ubs/lib.sh", LIBRARY, 0o644)?;
    tree.write("usr/lib/ubs/prelude.sh", PRELUDE, 0o644)?;
    make_ext4(&tree.root, image, spec.debian.is_some())?;
    fs::remove_dir_all(&tree.root)?;
    Ok(())
}

struct Tree {
    root: PathBuf,
    libraries: BTreeSet<PathBuf>,
}

impl Tree {
    fn of_tools(root: &Path, spec: &Spec) -> Result<Self> {
        let mut tree = Self::new(root)?;
        tree.add_tools(spec)?;
        tree.add_busybox()?;
        tree.write("init", INIT, 0o755)?;
        Ok(tree)
    }

    /// Unpacks a Debian tar archive. Only root can preserve the owners of its files.
    fn of_debian(root: &Path, tar: &Path) -> Result<Self> {
        fs::create_dir_all(root.join("usr/lib/ubs"))?;
        output(
            Command::new("tar")
                .args(["--numeric-owner", "--exclude=./dev/*", "-xpf"])
                .arg(tar)
                .arg("-C")
                .arg(root),
        )?;
        let tree = Self {
            root: root.to_owned(),
            libraries: BTreeSet::new(),
        };
        let units = "etc/systemd/system";
        let wants = root.join(units).join("multi-user.target.wants");
        fs::create_dir_all(&wants)?;
        tree.write(&format!("{units}/agent.service"), AGENT_UNIT, 0o644)?;
        symlink("../agent.service", wants.join("agent.service"))?;
        let coldplug = format!("{units}/systemd-udev-trigger.service.d");
        fs::create_dir_all(root.join(&coldplug))?;
        tree.write(&format!("{coldplug}/few.conf"), COLDPLUG, 0o644)?;
        tree.write(
            "etc/sysctl.d/hung.conf",
            "kernel.hung_task_timeout_secs = 60\n",
            0o644,
        )?;
        // No login is needed, and the console device is slow to appear.
        let getty = root.join(units).join("serial-getty@ttyS0.service");
        symlink("/dev/null", getty)?;
        Ok(tree)
    }

    fn new(root: &Path) -> Result<Self> {
        for dir in [
            "dev",
            "proc",
            "sys",
            "run",
            "tmp",
            "mnt",
            "root",
            "etc/nvme",
            "var/lib",
            "var/log",
            "usr/bin",
            "usr/sbin",
            "usr/lib64",
            "usr/lib/ubs",
        ] {
            fs::create_dir_all(root.join(dir))?;
        }
        for (link, target) in [
            ("bin", "usr/bin"),
            ("sbin", "usr/sbin"),
            ("lib", "usr/lib"),
            ("lib64", "usr/lib64"),
        ] {
            symlink(target, root.join(link))?;
        }
        let tree = Self {
            root: root.to_owned(),
            libraries: BTreeSet::new(),
        };
        tree.write("etc/passwd", "root:x:0:0:root:/root:/bin/sh\n", 0o644)?;
        tree.write("etc/group", "root:x:0:\n", 0o644)?;
        tree.write(
            "etc/nvme/hostnqn",
            &format!("nqn.2014-08.org.nvmexpress:uuid:{HOST_UUID}\n"),
            0o644,
        )?;
        tree.write("etc/nvme/hostid", &format!("{HOST_UUID}\n"), 0o644)?;
        tree.write("etc/hosts", "127.0.0.1 localhost\n", 0o644)?;
        Ok(tree)
    }

    /// Returns the host path for a file of the guest, and creates its parent directory.
    fn host_path(&self, at: impl AsRef<Path>) -> Result<PathBuf> {
        let at = at.as_ref();
        let host_path = resolve_in_root(&self.root, at)?;
        let parent = host_path
            .parent()
            .with_context(|| format!("{} has no parent directory", at.display()))?;
        fs::create_dir_all(parent)?;
        Ok(host_path)
    }

    fn write(&self, at: &str, text: &str, mode: u32) -> Result<()> {
        let path = self.host_path(at)?;
        fs::write(&path, text)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(mode))?;
        Ok(())
    }

    fn add_tools(&mut self, spec: &Spec) -> Result<()> {
        let required = TOOLS
            .iter()
            .copied()
            .chain(spec.tools.iter().map(String::as_str));
        for name in required {
            self.add_elf(&tool(name)?, &format!("usr/sbin/{name}"), false)?;
        }
        for name in OPTIONAL_TOOLS {
            if let Some(path) = find_program(name) {
                self.add_elf(&path, &format!("usr/sbin/{name}"), false)?;
            }
        }
        symlink("mke2fs", self.root.join("usr/sbin/mkfs.ext4"))?;
        if Path::new("/etc/mke2fs.conf").exists() {
            fs::copy("/etc/mke2fs.conf", self.root.join("etc/mke2fs.conf"))?;
        }
        Ok(())
    }

    /// Links busybox applets for all commands that were not copied from the host. The shell is dash, because the
    /// busybox shell prefers its own applets to the tools in the PATH.
    fn add_busybox(&mut self) -> Result<()> {
        symlink("../sbin/dash", self.root.join("usr/bin/sh"))?;
        let path = find_program("busybox").context("busybox is not installed (busybox-static)")?;
        self.add_elf(&path, "usr/bin/busybox", false)?;
        for applet in output(Command::new(&path).arg("--list"))?.lines() {
            let taken = ["usr/bin", "usr/sbin"]
                .iter()
                .any(|d| fs::symlink_metadata(self.root.join(d).join(applet)).is_ok());
            if !taken {
                symlink("busybox", self.root.join("usr/bin").join(applet))?;
            }
        }
        Ok(())
    }

    fn add_program(&mut self, path: &Path) -> Result<()> {
        let name = path
            .file_name()
            .with_context(|| format!("{} has no file name", path.display()))?;
        self.add_elf(path, &format!("usr/bin/{}", name.to_string_lossy()), true)
    }

    fn add_file(&mut self, source: &Path, target: &str) -> Result<()> {
        let to = self.host_path(target)?;
        fs::copy(source, &to).with_context(|| format!("cannot copy {}", source.display()))?;
        Ok(())
    }

    /// Copies an executable and the shared libraries that it loads. `strip` removes its symbols.
    fn add_elf(&mut self, source: &Path, at: &str, strip: bool) -> Result<()> {
        let to = self.host_path(at)?;
        let head = fs::read(source).with_context(|| format!("cannot read {}", source.display()))?;
        if strip && head.starts_with(b"\x7fELF") {
            output(Command::new("strip").arg("-o").arg(&to).arg(source))?;
        } else {
            fs::write(&to, head)?;
        }
        fs::set_permissions(&to, fs::Permissions::from_mode(0o755))?;
        for library in libraries(source)? {
            if !self.libraries.insert(library.clone()) {
                continue;
            }
            let host_path = self.host_path(&library)?;
            // A Debian guest keeps its own libraries, which are compatible with each other.
            if !host_path.exists() {
                fs::copy(&library, &host_path)
                    .with_context(|| format!("cannot copy {}", library.display()))?;
            }
        }
        Ok(())
    }

    fn add_modules(&self, kernel: &Kernel, spec: &Spec) -> Result<()> {
        let to = self.root.join("usr/lib/modules").join(&kernel.release);
        fs::create_dir_all(&to)?;
        for list in [
            "modules.builtin",
            "modules.builtin.modinfo",
            "modules.order",
        ] {
            fs::copy(kernel.modules().join(list), to.join(list))
                .with_context(|| format!("kernel {} has no {list}", kernel.release))?;
        }
        let mut files = BTreeSet::new();
        for name in MODULES {
            files.extend(module_files(kernel, name).unwrap_or_default());
        }
        for name in &spec.modules {
            files.extend(module_files(kernel, name)?);
        }
        for file in &files {
            let relative = file.strip_prefix(kernel.modules())?;
            unpack_module(file, &to.join(relative))?;
        }
        output(
            Command::new("depmod")
                .arg("-b")
                .arg(self.root.join("usr"))
                .arg(&kernel.release),
        )?;
        Ok(())
    }
}

/// The most symbolic links that are followed to resolve one path.
const LINKS_MAX: usize = 40;

/// Resolves the guest path `at` to a host path. Symbolic links resolve inside `root`, as they will in the guest. Debian
/// has absolute links, including the one to the dynamic loader, and following them would overwrite host files.
fn resolve_in_root(root: &Path, at: &Path) -> Result<PathBuf> {
    let parts = |path: &Path| -> Vec<OsString> {
        let named = |c: &Component<'_>| matches!(c, Component::Normal(_) | Component::ParentDir);
        let parts = path.components().filter(named);
        parts.rev().map(|c| c.as_os_str().to_owned()).collect()
    };
    let (mut found, mut left, mut links) = (PathBuf::new(), parts(at), 0);
    while let Some(part) = left.pop() {
        if part == ".." {
            found.pop();
            continue;
        }
        found.push(part);
        let Ok(target) = fs::read_link(root.join(&found)) else {
            continue; // a file, a folder, or nothing yet
        };
        links += 1;
        ensure!(
            links <= LINKS_MAX,
            "{}: too many levels of symbolic links",
            at.display()
        );
        if target.is_absolute() {
            found.clear();
        } else {
            found.pop();
        }
        left.extend(parts(&target));
    }
    Ok(root.join(found))
}

/// Returns the files of a module and its dependencies in the kernel cache. A built-in module has none.
fn module_files(kernel: &Kernel, name: &str) -> Result<Vec<PathBuf>> {
    let mut modprobe = Command::new(find_program("modprobe").context("modprobe is not installed")?);
    modprobe
        .arg("-d")
        .arg(kernel.root.join("usr"))
        .args(["-S", &kernel.release]);
    let shown = output(modprobe.args(["--show-depends", name]))
        .with_context(|| format!("kernel {} has no module {name}", kernel.release))?;
    Ok(shown
        .lines()
        .filter_map(|line| line.strip_prefix("insmod "))
        .filter_map(|rest| rest.split_whitespace().next())
        .map(PathBuf::from)
        .collect())
}

/// Copies a module and decompresses it, so that the guest needs neither xz nor the time to run it.
fn unpack_module(file: &Path, to: &Path) -> Result<()> {
    if let Some(parent) = to.parent() {
        fs::create_dir_all(parent)?;
    }
    let tool = match file.extension().and_then(|e| e.to_str()) {
        Some("xz") => "xz",
        Some("zst") => "zstd",
        _ => {
            fs::copy(file, to)?;
            return Ok(());
        }
    };
    let plain = File::create(to.with_extension(""))?;
    let status = Command::new(tool)
        .arg("-dc")
        .arg(file)
        .stdout(Stdio::from(plain))
        .status();
    let status = status.with_context(|| format!("cannot run {tool}"))?;
    ensure!(status.success(), "{tool} failed on {}", file.display());
    Ok(())
}

/// Returns the shared libraries of an executable according to `ldd`. Static executables and scripts have none.
fn libraries(path: &Path) -> Result<Vec<PathBuf>> {
    let got = Command::new("ldd")
        .arg(path)
        .env("LC_ALL", "C")
        .output()
        .context("cannot run ldd")?;
    let shown = String::from_utf8_lossy(&got.stdout);
    let missing: Vec<&str> = shown
        .lines()
        .filter(|l| l.contains("=> not found"))
        .collect();
    ensure!(
        missing.is_empty(),
        "{} lacks libraries: {}",
        path.display(),
        missing.join(";")
    );
    Ok(library_paths(&shown))
}

/// Parses `ldd` lines such as `libc.so.6 => /lib/libc.so.6 (0x…)` and `/lib64/ld-linux-x86-64.so.2 (0x…)`, in order.
fn library_paths(ldd: &str) -> Vec<PathBuf> {
    ldd.lines()
        .filter_map(|line| {
            let text = line.trim();
            let text = text.split_once("=> ").map_or(text, |(_, path)| path);
            text.starts_with('/')
                .then(|| text.split(" (").next().unwrap_or(text).into())
        })
        .collect()
}

/// Creates a disk image with one ext4 partition that contains `root`. A Debian system gets a journal, so that it
/// survives a power cut.
fn make_ext4(root: &Path, image: &Path, is_debian: bool) -> Result<()> {
    let (spare_bytes, journal) = match is_debian {
        true => (DEBIAN_SPARE_BYTES, "has_journal"),
        false => (SPARE_BYTES, "^has_journal"),
    };
    let used_bytes = tree_bytes(root)?;
    let size_bytes = ((used_bytes + used_bytes / 8 + spare_bytes) >> 20) << 20;
    let mut file = File::create(image)?;
    file.set_len(PARTITION_START_BYTES + size_bytes)?;
    file.write_all(&partition_table(size_bytes)?)?;
    let mke2fs = find_program("mke2fs").context("mke2fs is not installed (e2fsprogs)")?;
    let offset = format!("offset={PARTITION_START_BYTES},lazy_itable_init=1,root_owner=0:0");
    output(
        Command::new(mke2fs)
            .args([
                "-q", "-F", "-t", "ext4", "-O", journal, "-m", "0", "-N", INODES,
            ])
            .args(["-E", &offset, "-d"])
            .arg(root)
            .arg(image)
            .arg(format!("{}k", size_bytes >> 10)),
    )?;
    Ok(())
}

/// Returns a DOS partition table with our disk signature and one Linux partition.
fn partition_table(partition_bytes: u64) -> Result<[u8; 512]> {
    let start = u32::try_from(PARTITION_START_BYTES / SECTOR_BYTES)?;
    let sectors = u32::try_from(partition_bytes / SECTOR_BYTES).context("root image too large")?;
    let mut table = [0; 512];
    table[0x1b8..0x1bc].copy_from_slice(&DISK_SIGNATURE.to_le_bytes());
    table[0x1be + 4] = 0x83;
    table[0x1be + 8..0x1be + 12].copy_from_slice(&start.to_le_bytes());
    table[0x1be + 12..0x1be + 16].copy_from_slice(&sectors.to_le_bytes());
    table[510..].copy_from_slice(&[0x55, 0xaa]);
    Ok(table)
}

/// Estimates the space that the tree below `dir` needs: file sizes rounded up to blocks, plus one block per entry.
fn tree_bytes(dir: &Path) -> Result<u64> {
    let mut sum = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        sum += 4096 + metadata.len().next_multiple_of(4096);
        if metadata.is_dir() {
            sum += tree_bytes(&entry.path())?;
        }
    }
    Ok(sum)
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn every_form_of_ldd_output_is_parsed() {
        let shown = "\tlinux-vdso.so.1 (0x00007ffd)\n\
                     \tlibc.so.6 => /lib/x86_64-linux-gnu/libc.so.6 (0x00007f)\n\
                     \t/lib64/ld-linux-x86-64.so.2 (0x00007f)\n\tstatically linked\n";
        let expected = [
            "/lib/x86_64-linux-gnu/libc.so.6",
            "/lib64/ld-linux-x86-64.so.2",
        ];
        assert_eq!(library_paths(shown), expected.map(PathBuf::from));
    }

    #[test]
    fn symbolic_links_resolve_inside_the_guest_root() {
        let guest = tempfile::tempdir().expect("a folder");
        let root = guest.path();
        for dir in ["usr/lib/x86", "usr/lib64", "run"] {
            fs::create_dir_all(root.join(dir)).expect("a folder");
        }
        for (link, target) in [
            ("lib", "usr/lib"),
            ("lib64", "usr/lib64"),
            ("usr/lib64/ld.so", "/lib/x86/ld.so"),
            ("usr/up", "../../../../run"),
            ("round", "/round"),
        ] {
            symlink(target, root.join(link)).expect("a link");
        }
        for (at, host_path) in [
            ("/lib64/ld.so", "usr/lib/x86/ld.so"),
            ("usr/up/new/file", "run/new/file"),
            ("/../etc/passwd", "etc/passwd"),
        ] {
            let found = resolve_in_root(root, Path::new(at)).expect("the path resolves");
            assert_eq!(found, root.join(host_path), "{at}");
        }
        assert!(resolve_in_root(root, Path::new("/round/file")).is_err());
    }

    #[test]
    fn partition_table_names_the_root_by_the_partuuid_of_the_command_line() {
        let table = partition_table(64 << 20).expect("64 MiB fits");
        let signature = u32::from_le_bytes(table[0x1b8..0x1bc].try_into().expect("four bytes"));
        assert_eq!(format!("{signature:08x}-01"), ROOT_PARTUUID);
        assert_eq!(table[510..], [0x55, 0xaa]);
        assert_eq!(
            u32::from_le_bytes(table[0x1ca..0x1ce].try_into().expect("four bytes")),
            131_072
        );
    }
}
