//! Tests the commands that connect to the storage servers themselves, in a cluster that requires security.

use super::workload::Export;
use testcluster::dev::DevCluster;
use testcluster::until;

/// Imports the volume `data`, takes the snapshot `data@first`, and returns the image.
fn import(cluster: &DevCluster, replicas: u8) -> Vec<u8> {
    let image: Vec<u8> = (1..=255).flat_map(|fill| [fill; 4096]).collect();
    let image = [image, vec![0; 769 * 4096]].concat();
    std::fs::write(cluster.path("image"), &image).unwrap();
    cluster.ok(&format!(
        "volume import data --from image --shard 4MiB --replicas {replicas}"
    ));
    cluster.ok("snapshot create data@first");
    image
}

#[track_caller]
fn assert_exports(cluster: &DevCluster, what: &str, image: &[u8]) {
    let exported = cluster.run(&format!("volume export {what} --to -"));
    let errors = String::from_utf8_lossy(&exported.stderr);
    assert!(exported.stdout == image, "{what}: {errors}");
}

#[test]
fn an_administrator_imports_clones_compares_rolls_back_and_grows() {
    let cluster = DevCluster::start("--secure --metads 1 --storageds 2");
    let image = import(&cluster, 2);
    assert_exports(&cluster, "data", &image);
    cluster.ok("snapshot compare data@first");
    for line in ["volume space data", "store space"] {
        let output = cluster.run(line);
        assert!(
            output.status.success() && output.stderr.is_empty(),
            "{output:?}"
        );
    }

    cluster.ok("snapshot clone data@first clone --wait");
    let mut clone = Export::attach(&cluster, "clone");
    clone.write(0, 99).unwrap();
    assert_eq!(clone.read(1), Ok([2; 4096]));
    let changed = [&[99; 4096][..], &image[4096..]].concat();
    assert_exports(&cluster, "clone", &changed);

    Export::attach(&cluster, "data").write(0, 98).unwrap();
    cluster.ok("volume detach data --wait");
    cluster.ok("snapshot rollback data@first --yes --wait");
    assert_exports(&cluster, "data", &image);
    cluster.ok("volume accept-reverted data");

    let path = cluster.path("c/storaged1/store.img");
    let device = std::fs::OpenOptions::new().write(true).open(path).unwrap();
    device.set_len(96 << 20).unwrap();
    let stores = cluster.json("store ls");
    let mut stores = stores["items"].as_array().unwrap().iter();
    let store = stores.find(|store| store["server"] == "storaged1").unwrap();
    let grow = format!("store grow {}", store["uuid"].as_str().unwrap());
    cluster.join("backup", "backup");
    cluster.fails(&format!("{grow} --identity backup.pem"), 1, "role backup");
    assert_eq!(cluster.json(&grow)["deviceBytes"], 96 << 20);
}

#[test]
fn a_view_stays_readable_when_another_view_of_its_volume_ends() {
    let cluster = DevCluster::start("--secure --metads 1 --storageds 1");
    import(&cluster, 1);
    let [mut first, second] = ["first", "second"].map(|name| {
        cluster.ok(&format!("snapshot view data@first {name}"));
        Export::attach(&cluster, name)
    });
    drop(second);
    cluster.ok("volume detach second --wait");
    cluster.ok("dev stop --dir c storaged1");
    cluster.ok("dev start --dir c storaged1");
    assert_eq!(first.read(4), Ok([5; 4096]));
}

#[test]
fn each_role_reads_only_what_it_may_and_a_refusal_names_the_remedy() {
    let cluster = DevCluster::start("--secure --metads 1 --storageds 1 --no-clientd");
    let image = import(&cluster, 1);
    for role in ["backup", "csi", "viewer"] {
        cluster.join(role, role);
    }
    assert_exports(&cluster, "data@first --identity backup.pem", &image);

    // `snapshot diff` lists changed blocks with the reader that also serves CSI's snapshot metadata.
    let diff = |role| format!("snapshot diff data@first --timeout 3 --identity {role}.pem");
    for role in ["viewer", "csi"] {
        let refusal = format!("do not let the role {role} read volume data");
        for verb in ["volume", "snapshot"] {
            let export = format!("{verb} export data@first --to out --identity {role}.pem");
            cluster.fails(&export, 1, &refusal);
            assert!(!cluster.path("out.ubsctl-partial").exists());
        }
    }
    cluster.fails(&diff("viewer"), 1, "use an admin or backup identity");
    cluster.fails(&diff("csi"), 1, "give-to-csi");
    cluster.ok("security give-to-csi data");
    until("csi may read the volume", || {
        cluster.run(&diff("csi")).status.success()
    });
    assert_eq!(
        cluster.ok(&diff("csi")),
        cluster.ok("snapshot diff data@first")
    );
}
