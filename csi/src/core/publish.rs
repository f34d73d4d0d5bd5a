//! Decides the steps that publish a staged volume at a pod's path.

use super::{Code, Next};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TargetState {
    Nothing,
    Volume,
    /// Something else is mounted there, such as the volume's previous device.
    Other,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Unmount,
    Bind,
}

/// Returns the next step to publish the volume at a pod's path. `others` holds the paths at which other pods have it,
/// and `single_pod` forbids such pods (ReadWriteOncePod).
pub fn publish(at_target: TargetState, others: &[String], single_pod: bool) -> Next<Action, ()> {
    match at_target {
        TargetState::Volume => Next::Done(()),
        TargetState::Other => Next::Do(Action::Unmount),
        TargetState::Nothing => match others.first().filter(|_| single_pod) {
            None => Next::Do(Action::Bind),
            Some(other) => Next::Refuse(
                Code::FailedPrecondition,
                format!(
                    "the volume allows only one pod (ReadWriteOncePod), and a pod already uses it at {other}; stop \
                     that pod first"
                ),
            ),
        },
    }
}

/// Returns whether a raw block device must be write-protected after a publish, or `None` to leave it as it is.
///
/// A writable mount does not prove that a pod writes, because kubelet makes its own mounts of a reader's device. Such a
/// mount therefore prevents a new protection, but only a writer's publish ends an existing one.
pub const fn write_protection(read_only: bool, has_writable_mount: bool) -> Option<bool> {
    if read_only && has_writable_mount {
        None
    } else {
        Some(read_only)
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn publishing_binds_the_volume_and_enforces_single_pod_access() {
        let others = ["/pods/a".to_owned()];
        for (single_pod, others) in [(false, &others[..]), (true, &[]), (false, &[])] {
            assert_eq!(
                publish(TargetState::Nothing, others, single_pod),
                Next::Do(Action::Bind)
            );
        }
        let Next::Refuse(Code::FailedPrecondition, reason) =
            publish(TargetState::Nothing, &others, true)
        else {
            panic!("a second pod gets it")
        };
        assert!(reason.contains("/pods/a"), "{reason}");
        assert_eq!(publish(TargetState::Volume, &others, true), Next::Done(()));
        assert_eq!(
            publish(TargetState::Other, &others, true),
            Next::Do(Action::Unmount)
        );
    }
}
