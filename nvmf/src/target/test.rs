//! Unit tests of the target that need no reactor. The other tests are in `tests/`.

use super::*;

impl Target {
    /// Checks the limits that hold whatever the peers send.
    pub(crate) fn assert_within_limits(&self, arena: &Arena) {
        let reply_bytes = u64::from(crate::proto::controller::limits::TRANSFER_BYTES_MAX) + 48;
        let unadmitted = || {
            self.links
                .iter()
                .flatten()
                .filter(|link| !link.is_admitted())
        };
        assert!(self.unadmitted().count() <= self.unadmitted_max(arena));
        for link in unadmitted() {
            assert!(
                link.sender.unsent_bytes() <= limits::UNADMITTED_QUEUED_BYTES_MAX + reply_bytes
            );
            assert!(!link.receiver.has_loan() && link.incoming_buffers <= 2);
        }
    }

    /// Returns the size of the replies that the peers have not taken yet.
    pub(crate) fn unsent_bytes(&self) -> u64 {
        self.links
            .iter()
            .flatten()
            .map(|link| link.sender.unsent_bytes())
            .sum()
    }

    /// Checks that no connection is left, and that every quota has been released.
    pub(crate) fn assert_unused(&self) {
        assert_eq!(self.connection_and_association_counts(), (0, 0));
        assert!(self.parked.is_none() && self.dirty.is_empty() && self.handshakes.is_empty());
        assert!(self.buffers.is_unused(), "{:?}", self.buffers);
        assert!(self.shares.is_unused(), "{:?}", self.shares);
        assert!(self.loans.is_unused(), "{:?}", self.loans);
    }
}

#[test]
fn further_associations_leave_a_controller_id_for_each_connection() {
    let identity = Identity {
        subnqn: "nqn.test".into(),
        serial: "1".into(),
        firmware: "0".into(),
    };
    let limits = [1, 25, 64].map(|targets| {
        let config = TargetConfig::new(0, identity.clone()).in_subsystem(0, &vec![0; targets]);
        let mut target = Target::new(config);
        target.allow_further_associations(1024).unwrap();
        (target.core.connections_max(), target.config.cntlids.len())
    });
    assert_eq!(limits, [(2560, 65_519), (2560, 2620), (1022, 1023)]);
}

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
