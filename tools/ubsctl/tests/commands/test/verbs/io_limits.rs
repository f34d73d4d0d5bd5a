//! Tests `ubsctl top`, and the limits on the IOPS and the bandwidth of a volume.

use super::devices::{json, ok, refused, shown};
use super::lab::Lab;

#[test]
fn each_limit_is_set_and_removed_separately() {
    let lab = Lab::start();
    ok(&lab, "volume create v --size 1GiB --iops-max 500 --wait");
    assert_eq!(
        ok(&lab, "volume set v --bytes-per-s-max 8MiB"),
        "volume v is limited to 500 IOPS, 8.0 MiB/s\n"
    );
    ok(&lab, "volume set v --iops-max 0");
    refused(&lab, "volume set v --iops-max 99", 2, "100");
    refused(&lab, "volume set v --bytes-per-s-max 8MB", 2, "MiB");
    refused(
        &lab,
        "volume set v --iops-max 100 --dry-run",
        2,
        "--dry-run",
    );
    refused(
        &lab,
        "volume set v --iops-max 100 --replicas 2",
        2,
        "--replicas",
    );
    assert!(shown(&lab, "v", "iopsMax").is_null());
    assert_eq!(shown(&lab, "v", "bytesPerSecondMax"), 8 << 20);

    let open = "volume create open --size 1GiB --replicas 1 --stride 1 --open-access --wait";
    refused(&lab, &format!("{open} --iops-max 100"), 3, "clientd");
    ok(&lab, open);
    refused(&lab, "volume set open --iops-max 100", 3, "open");
}

#[test]
fn top_lists_the_attached_volumes_with_the_busiest_first() {
    let lab = Lab::start();
    for name in ["asleep", "busy", "detached"] {
        ok(&lab, &format!("volume create {name} --size 1GiB --wait"));
    }
    ok(&lab, "volume attach asleep busy --on h1 --wait");
    lab.until(|| ok(&lab, "top -o name") == "busy\nasleep\n");
    lab.until(|| json(&lab, "top b*")["items"][0]["rates"]["readIops"] == 1200);
    lab.until(|| ok(&lab, "top").contains("0.250 ms"));
    assert_eq!(ok(&lab, "top --sort name -o name"), "asleep\nbusy\n");
    assert_eq!(ok(&lab, "top --on absent -o name"), "");
}
