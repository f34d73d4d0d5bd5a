//! Tests a whole cluster whose processes may not use io_uring, as in a container with the default seccomp profile.

use std::path::Path;
use std::process::{Command, Output, Stdio};
use tempfile::TempDir;
use testcluster::dev::LOOPBACK_VARIABLE;
use testcluster::programs::Programs;
use testcluster::{program, reserve_ip, temp_dir, until};

const VOLUME_BYTES: usize = 8 << 20;

/// A development cluster in a temporary directory. Dropping it stops the daemons.
struct Cluster {
    dir: TempDir,
    metad: String,
    ip: String,
}

impl Cluster {
    /// Runs a program in the cluster's directory, under a seccomp filter that its children inherit.
    fn run(&self, program: &Path, line: &str) -> Output {
        let script = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../tests/demo/deny_io_uring.py"
        );
        let mut command = Command::new(script);
        command
            .arg(program)
            .args(line.split(' '))
            .stdin(Stdio::null());
        command.env("UBS_METAD", &self.metad).current_dir(&self.dir);
        command.env(LOOPBACK_VARIABLE, &self.ip).output().unwrap()
    }

    fn try_ctl(&self, line: &str) -> Output {
        self.run(&program("ubsctl"), &format!("--config ubsctl.toml {line}"))
    }

    #[track_caller]
    fn ctl(&self, line: &str) -> String {
        let output = self.try_ctl(line);
        assert!(output.status.success(), "{line}: {}", errors(&output));
        String::from_utf8(output.stdout).unwrap()
    }

    #[track_caller]
    fn qemu_img(&self, line: &str) {
        let output = self.run(Path::new("qemu-img"), line);
        assert!(output.status.success(), "{line}: {output:?}");
    }

    fn read(&self, name: &str) -> Vec<u8> {
        std::fs::read(self.dir.path().join(name)).unwrap()
    }

    fn write(&self, name: &str, bytes: impl AsRef<[u8]>) {
        std::fs::write(self.dir.path().join(name), bytes).unwrap();
    }

    /// Stops a daemon, and returns its configuration.
    fn stop(&self, name: &str) -> String {
        self.ctl(&format!("dev stop --dir c {name}"));
        String::from_utf8(self.read(&format!("c/{name}.toml"))).unwrap()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // `dev down` would refuse to stop a clientd that has a volume. Daemons that are not running are an error here.
        for name in ["clientd", "storaged1", "storaged2", "metad1"] {
            self.try_ctl(&format!("dev kill --dir c {name}"));
        }
    }
}

fn errors(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn start() -> Cluster {
    let mut cluster = Cluster {
        dir: temp_dir(),
        ip: reserve_ip().to_string(),
        metad: String::new(),
    };
    let files = Programs::new(cluster.dir.path());
    files.write_bucket_file("site", files.start_s3_server(), None);
    let up = cluster
        .try_ctl("dev up --dir c --metads 1 --storageds 2 --store-bytes 256MiB --timeout 120");
    let message = errors(&up);
    assert!(
        up.status.success() && message.contains("slower"),
        "{message}"
    );
    let printed = String::from_utf8(up.stdout).unwrap();
    let metad = printed
        .lines()
        .find_map(|line| line.strip_prefix("export UBS_METAD="));
    cluster.metad = metad.unwrap().to_owned();
    cluster
}

#[test]
fn a_cluster_serves_nbd_and_is_backed_up_and_restored() {
    let cluster = start();
    let block = |number: usize| format!("{number:>31}\n").repeat(128).into_bytes();
    let image: Vec<u8> = (0..VOLUME_BYTES / 4096).flat_map(block).collect();
    cluster.write("image", &image);
    cluster.ctl(&format!(
        "volume create v --size {VOLUME_BYTES} --replicas 2 --wait"
    ));
    let uri = cluster.ctl("volume attach v --on dev --wait");
    let uri = uri.split_whitespace().last().unwrap();
    cluster.qemu_img(&format!("convert -n -W -f raw -O raw image {uri}"));
    cluster.qemu_img(&format!("compare -f raw -F raw image {uri}"));

    cluster.ctl("backup create v --bucket site");
    cluster.ctl("backup restore v --bucket site --to restored --replicas 2");
    cluster.ctl("volume export restored --to exported");
    assert!(cluster.read("exported") == image);
}

#[test]
fn daemons_name_the_setting_and_clientd_refuses_ublk() {
    let cluster = start();
    // With `poll`, ublk is off even if the configuration does not disable it.
    let config = cluster.stop("clientd");
    assert!(config.contains("enabled = false"), "{config}");
    cluster.write("c/clientd.toml", config.replace("enabled = false", ""));
    cluster.ctl("dev up --dir c --timeout 120");
    cluster.ctl("volume create v --size 4MiB --replicas 2 --wait");
    cluster.ctl("volume attach v --on dev --via ublk");
    until("clientd reports the reason", || {
        cluster
            .ctl("volume explain v")
            .contains("ublk needs io_uring")
    });
    let doctor = cluster.try_ctl("doctor --host-only --config-dir c");
    assert!(doctor.status.success(), "{doctor:?}");

    let storaged = cluster.stop("storaged1");
    cluster.ctl("dev kill --dir c clientd");
    for (name, config) in [("clientd", config), ("storaged", storaged)] {
        assert!(config.contains("io = \"poll\"\n"), "{config}");
        cluster.write("default.toml", config.replace("io = \"poll\"\n", ""));
        let ended = cluster.run(&program(name), "--config default.toml");
        let message = errors(&ended);
        assert_eq!(ended.status.code(), Some(1), "{message}");
        assert!(message.contains("or set io = \"poll\""), "{message}");
    }
}
