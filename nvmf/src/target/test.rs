//! Unit tests of the target that need no reactor. The other tests are in `tests/`.

use super::*;

#[test]
fn targets_of_one_subsystem_have_disjoint_controller_ids() {
    let identity = Identity {
        subnqn: "nqn.2026-01.io.ublkstor:storaged:test".into(),
        serial: "1".into(),
        firmware: "0".into(),
    };
    let config = TargetConfig::new(1, identity);
    for count in [1, 2, 3, 64] {
        let ports: Vec<u16> = (4420..).take(count).collect();
        let targets: Vec<_> = (0..count)
            .map(|nth| config.clone().in_subsystem(nth, &ports))
            .collect();
        assert_eq!(targets[0].other_ports, ports[1..]);
        assert_eq!(*targets[0].cntlids.start(), 1);
        assert!(*targets[count - 1].cntlids.end() <= CNTLID_MAX);
        let apart = |pair: &[TargetConfig]| pair[0].cntlids.end() < pair[1].cntlids.start();
        assert!(targets.windows(2).all(apart), "{targets:?}");
        targets
            .into_iter()
            .for_each(|config| drop(Target::new(config)));
    }
    assert_eq!(config.clone().in_subsystem(0, &[4420]), config);
    let free = config.in_subsystem(0, &[0, 0]);
    assert!(
        free.other_ports.is_empty(),
        "ports that are chosen at startup are not listed"
    );
}
