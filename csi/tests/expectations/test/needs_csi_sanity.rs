//! Runs `csi-sanity`, the conformance suite of kubernetes-csi/csi-test, which is built from its own source.

use super::lab::with_disks;
use std::process::Command;

/// Must run as root, in its own mount namespace.
#[test]
#[ignore = "needs root and UBS_CSI_SANITY=PATH"]
fn csi_sanity_passes() {
    let program = std::env::var_os("UBS_CSI_SANITY").expect("the path of csi-sanity");
    with_disks(async |lab| {
        let dir = lab.dir.path();
        let attributes = dir.join("attributes.yaml");
        std::fs::write(&attributes, "minInSync: \"2\"\n").unwrap();
        let mut sanity = Command::new(program);
        sanity.args([
            "--ginkgo.no-color",
            "--ginkgo.succinct",
            "--csi.testvolumesize=16777216",
            "--csi.testvolumeexpandsize=33554432",
        ]);
        for (option, name) in [
            ("endpoint", "node.sock"),
            ("controllerendpoint", "controller.sock"),
            ("stagingdir", "staging"),
            ("mountdir", "mount"),
            ("testvolumemutableparameters", "attributes.yaml"),
        ] {
            sanity.arg(format!("--csi.{option}={}", dir.join(name).display()));
        }
        let ended = tokio::task::spawn_blocking(move || sanity.output()).await;
        let ended = ended.unwrap().unwrap();
        println!("{}", String::from_utf8_lossy(&ended.stdout));
        assert!(ended.status.success());
    });
}
