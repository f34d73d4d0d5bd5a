//! Tests the options that determine how a volume appears on its host: `volume attach --via` (ublk or NBD), and
//! `--sector-size` of `volume create` and `volume set`.

use super::lab::Lab;
use serde_json::Value;
use shardmap::level::Level;

pub(super) fn ok(lab: &Lab, line: &str) -> String {
    lab.ok(&line.split(' ').collect::<Vec<_>>())
}

pub(super) fn json(lab: &Lab, line: &str) -> Value {
    lab.json(&line.split(' ').collect::<Vec<_>>())
}

pub(super) fn refused(lab: &Lab, line: &str, code: i32, text: &str) {
    let (found, reason) = lab.fails(&line.split(' ').collect::<Vec<_>>());
    assert!(
        found == code && reason.contains(text),
        "{line}: {found}: {reason}"
    );
}

pub(super) fn shown(lab: &Lab, volume: &str, key: &str) -> Value {
    lab.json(&["volume", "show", volume])[key].clone()
}

#[test]
fn an_nbd_attachment_prints_its_uri_and_keeps_its_front_end_until_it_is_detached() {
    let lab = Lab::start();
    ok(&lab, "volume create v --size 1GiB --wait");
    let uri = "nbd+unix:///v?socket=/run/ublkstor/clientd/nbd.sock\n";
    assert_eq!(ok(&lab, "volume attach v --on h1 --via nbd --wait"), uri);
    assert_eq!(ok(&lab, "volume attach v --on h1 --wait"), uri);
    assert!(ok(&lab, "volume ls").ends_with(uri));
    assert_eq!(shown(&lab, "v", "via"), "nbd");
    refused(
        &lab,
        "volume attach v --on h1 --via ublk",
        3,
        "detach it first",
    );
    refused(&lab, "volume attach v --on h1 --via iscsi", 2, "nbd-tcp");
    ok(&lab, "volume detach v --wait");
    assert_eq!(shown(&lab, "v", "via"), "auto");
}

#[test]
fn waiting_for_an_attachment_shows_why_the_host_cannot_serve_it() {
    let lab = Lab::start();
    ok(&lab, "volume create v --size 1GiB --wait");
    ok(&lab, "volume attach v --on h1 --via nbd-tcp");
    lab.until(|| shown(&lab, "v", "health") == "attaching");
    let line = "volume attach v --on h1 --wait --timeout 2";
    refused(&lab, line, 4, "attach volume v: nbd.listen is not set");
    refused(
        &lab,
        &format!("{line} -o json"),
        4,
        "yet: nbd.listen is not set",
    );
}

#[test]
fn the_sector_size_is_set_at_creation_and_changed_with_confirmation_while_detached() {
    let lab = Lab::start();
    let create = "volume create v --size 1GiB --wait --if-not-exists";
    refused(
        &lab,
        &format!("{create} --sector-size 1024"),
        2,
        "512 or 4096",
    );
    ok(&lab, &format!("{create} --sector-size 512"));
    ok(&lab, create);
    refused(
        &lab,
        &format!("{create} --sector-size 4096"),
        1,
        "512-byte sectors",
    );
    let set = "volume set v --sector-size 4096";
    refused(&lab, set, 3, "partition tables and file systems");
    refused(&lab, &format!("{set} --yes --replicas 2"), 2, "--replicas");
    ok(&lab, "volume attach v --on h1 --wait");
    refused(&lab, &format!("{set} --yes"), 3, "detach it first");
    assert_eq!(shown(&lab, "v", "sectorSize"), 512);
    ok(&lab, "volume detach v --wait");
    ok(&lab, &format!("{set} --yes"));
    assert_eq!(shown(&lab, "v", "sectorSize"), 4096);
}

#[test]
fn the_new_options_are_refused_below_level_13() {
    for level in [Level(11), Level(12)] {
        let lab = Lab::start_at(level);
        ok(
            &lab,
            "volume create v --size 1GiB --sector-size 4096 --wait",
        );
        for line in [
            "volume create w --size 1GiB --sector-size 512",
            "volume create w --size 1GiB --sector-size 512 --dry-run",
            "volume set v --sector-size 512",
            "volume set v --sector-size 512 --yes",
            "volume attach v --on h1 --via nbd",
        ] {
            refused(&lab, line, 3, "`ubsctl upgrade finish`");
        }
        assert_eq!(ok(&lab, "volume ls -o name"), "v\n");
        assert_eq!(shown(&lab, "v", "desiredOn"), "");
    }
}
