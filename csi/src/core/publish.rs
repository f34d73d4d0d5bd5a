//! Decides the steps that publish a staged volume at a pod's path.

use super::{Code, Next};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum At {
    Nothing,
    Volume,
    /// Something else is mounted there, such as the volume's previous device.
    Other,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deed {
    Unmount,
    Bind,
}

/// Returns the next step to publish the volume at a pod's path. `others` holds the paths at which other pods have it,
/// and `alone` forbids such pods (ReadWriteOncePod).
pub fn publish(at_target: At, others: &[String], alone: bool) -> Next<Deed, ()> {
    match at_target {
        At::Volume => Next::Done(()),
        At::Other => Next::Do(Deed::Unmount),
        At::Nothing => match others.first().filter(|_| alone) {
            None => Next::Do(Deed::Bind),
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

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn publishing_binds_the_volume_and_enforces_single_pod_access() {
        let others = ["/pods/a".to_owned()];
        for (alone, others) in [(false, &others[..]), (true, &[]), (false, &[])] {
            assert_eq!(publish(At::Nothing, others, alone), Next::Do(Deed::Bind));
        }
        let Next::Refuse(Code::FailedPrecondition, why) = publish(At::Nothing, &others, true)
        else {
            panic!("a second pod gets it")
        };
        assert!(why.contains("/pods/a"), "{why}");
        assert_eq!(publish(At::Volume, &others, true), Next::Done(()));
        assert_eq!(publish(At::Other, &others, true), Next::Do(Deed::Unmount));
    }
}
