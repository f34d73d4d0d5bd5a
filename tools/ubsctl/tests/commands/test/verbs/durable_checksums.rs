//! Tests of `--durable-checksums`.

use super::lab::Lab;

#[test]
fn one_replica_has_durable_checksums_until_the_operator_turns_them_off() {
    let lab = Lab::start();
    let words = |line: &'static str| Vec::from_iter(line.split(' '));
    let check = |is_enabled: bool, setting: &str| {
        let volume = lab.json(&words("volume show v"));
        assert_eq!(volume["durableChecksums"], is_enabled);
        assert_eq!(volume["durableChecksumsSetting"], setting);
    };
    lab.ok(&words("volume create v --size 64MiB --replicas 1 --wait"));
    check(true, "auto");
    lab.ok(&words("volume set v --durable-checksums off"));
    check(false, "off");
    let again = "volume create v --size 64MiB --if-not-exists --durable-checksums on";
    let (_, message) = lab.fails(&words(again));
    assert!(message.contains("off, not on"), "{message}");
}
