//! The lifecycle state machine of a ublk device, from creation or recovery to removal. It performs
//! no IO.
//!
//! ```text
//! Preparing ──► Starting ──► Live ──► Stopping ──► Closing ──► Removing ──► Gone
//!     │            │           │ (another process stops the device)    ▲
//!     │            │           └───────────────────────────────────────┤
//!     │            └─(start of a new device failed)───► Stopping ──────┘
//!     └─(nothing was created)─► Gone
//! any phase with fetches ─(failure; they cannot be cancelled)─► Stranded: the process must exit
//! ```
//!
//! The main invariant is that a failure here never removes a *recovered* device. Such a device may
//! hold a file system's requests, so it is left for the next daemon.

/// The phase of a device's lifecycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The helper thread is adding the device or starting its recovery.
    Preparing,
    /// Tags are being fetched, while the helper thread waits in `START_DEV` or `END_USER_RECOVERY`.
    Starting,
    Live,
    /// The helper thread is waiting in the stop command.
    Stopping,
    /// `/dev/ublkcN` is being closed.
    Closing,
    /// The helper thread is deleting the device.
    Removing,
    /// This process holds no resources of the device any more.
    Gone,
    /// The device failed while the driver holds fetches, which only a process exit can cancel.
    Stranded,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    Created,
    Recovered,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LifecycleEvent {
    /// The device exists and `/dev/ublkcN` is open.
    Prepared,
    /// The device could not be created, recovered or opened.
    PrepareFailed,
    /// `/dev/ublkcN` is adopted and mapped.
    Opened,
    OpenFailed,
    Started,
    StartFailed,
    /// The owner asked to stop and remove the device.
    StopRequested {
        force: bool,
    },
    StopDone,
    /// The disk still exists, because it is in use or the driver refused the command.
    StopFailed,
    /// The driver has aborted the fetches of all tags.
    AllWithdrawn,
    /// A tag has failed permanently.
    TagFailed,
    Closed,
    /// The device was deleted, or was left for another daemon.
    Removed,
    /// The device could not be deleted.
    RemoveFailed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LifecycleEffect {
    /// Adopt and map `/dev/ublkcN`. The shell must answer immediately with `Opened` or
    /// `OpenFailed`.
    Open,
    Fetch,
    /// Start the disk, or finish its recovery, on a helper thread.
    RunStart,
    RunStop {
        force: bool,
    },
    Close,
    /// Delete the device on a helper thread, if it is dead.
    RunRemove,
    Report(Report),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Report {
    Live,
    /// The stop was refused, and the device keeps serving requests.
    StopRefused,
    Stopped,
    /// The device failed. This process holds nothing in the driver unless the phase is `Stranded`.
    Failed,
}

#[derive(Debug)]
pub struct Lifecycle {
    phase: Phase,
    origin: Origin,
    /// The `force` flag of a stop that was requested before the device became live.
    stop_requested: Option<bool>,
    is_withdrawn: bool,
    has_stopped: bool,
    has_failed: bool,
}

impl Lifecycle {
    pub fn new(origin: Origin) -> Self {
        Self {
            phase: Phase::Preparing,
            origin,
            stop_requested: None,
            is_withdrawn: false,
            has_stopped: false,
            has_failed: false,
        }
    }

    pub fn phase(&self) -> Phase {
        self.phase
    }

    pub fn origin(&self) -> Origin {
        self.origin
    }

    /// Handles one event. Ignores late events, and panics on an event that is impossible in the
    /// current phase.
    pub fn step(&mut self, event: LifecycleEvent, out: &mut Vec<LifecycleEffect>) {
        use LifecycleEvent as E;
        match (self.phase, event) {
            (Phase::Preparing, E::Prepared) => out.push(LifecycleEffect::Open),
            (Phase::Preparing, E::PrepareFailed) => self.end(Report::Failed, out),
            (Phase::Preparing, E::Opened) => {
                self.phase = Phase::Starting;
                out.extend([LifecycleEffect::Fetch, LifecycleEffect::RunStart]);
            }
            (Phase::Preparing, E::OpenFailed) => self.on_open_failed(out),
            (Phase::Starting, E::Started) => self.on_started(out),
            (Phase::Starting, E::StartFailed) => self.on_start_failed(out),
            (Phase::Preparing | Phase::Starting, E::StopRequested { force }) => {
                self.stop_requested = Some(self.stop_requested.unwrap_or(false) | force);
            }
            (Phase::Live, E::StopRequested { force }) => {
                self.phase = Phase::Stopping;
                out.push(LifecycleEffect::RunStop { force });
            }
            (Phase::Live, E::AllWithdrawn) => self.close(out),
            (Phase::Starting | Phase::Stopping, E::AllWithdrawn) => {
                self.is_withdrawn = true;
                self.close_if_stopped(out);
            }
            (Phase::Stopping, E::StopDone) => {
                self.has_stopped = true;
                self.close_if_stopped(out);
            }
            (Phase::Stopping, E::StopFailed) => self.on_stop_failed(out),
            (Phase::Starting | Phase::Live | Phase::Stopping, E::TagFailed) => self.strand(out),
            (Phase::Closing, E::Closed) => {
                self.phase = Phase::Removing;
                out.push(LifecycleEffect::RunRemove);
            }
            (Phase::Removing, E::Removed) => {
                let report = if self.has_failed {
                    Report::Failed
                } else {
                    Report::Stopped
                };
                self.end(report, out);
            }
            (Phase::Removing, E::RemoveFailed) => self.end(Report::Failed, out),
            (
                Phase::Stopping | Phase::Closing | Phase::Removing | Phase::Gone,
                E::StopRequested { .. },
            )
            | (Phase::Stranded, _) => {}
            (phase, event) => panic!("{event:?} is impossible in phase {phase:?}"),
        }
    }

    fn on_open_failed(&mut self, out: &mut Vec<LifecycleEffect>) {
        match self.origin {
            Origin::Created => {
                self.has_failed = true;
                self.phase = Phase::Removing;
                out.push(LifecycleEffect::RunRemove);
            }
            Origin::Recovered => self.end(Report::Failed, out),
        }
    }

    fn on_started(&mut self, out: &mut Vec<LifecycleEffect>) {
        if self.is_withdrawn {
            // Another process stopped the device just as it started.
            return self.close(out);
        }
        self.phase = Phase::Live;
        out.push(LifecycleEffect::Report(Report::Live));
        if let Some(force) = self.stop_requested.take() {
            self.step(LifecycleEvent::StopRequested { force }, out);
        }
    }

    fn on_start_failed(&mut self, out: &mut Vec<LifecycleEffect>) {
        match self.origin {
            Origin::Created => {
                self.has_failed = true;
                self.phase = Phase::Stopping;
                out.push(LifecycleEffect::RunStop { force: true });
            }
            Origin::Recovered => self.strand(out),
        }
    }

    fn on_stop_failed(&mut self, out: &mut Vec<LifecycleEffect>) {
        if self.has_failed {
            self.strand(out);
        } else if self.is_withdrawn {
            // Another process has already stopped the device.
            self.close(out);
        } else {
            self.phase = Phase::Live;
            out.push(LifecycleEffect::Report(Report::StopRefused));
        }
    }

    fn close_if_stopped(&mut self, out: &mut Vec<LifecycleEffect>) {
        if self.is_withdrawn && self.has_stopped {
            self.close(out);
        }
    }

    fn close(&mut self, out: &mut Vec<LifecycleEffect>) {
        self.phase = Phase::Closing;
        out.push(LifecycleEffect::Close);
    }

    fn strand(&mut self, out: &mut Vec<LifecycleEffect>) {
        self.phase = Phase::Stranded;
        out.push(LifecycleEffect::Report(Report::Failed));
    }

    fn end(&mut self, report: Report, out: &mut Vec<LifecycleEffect>) {
        self.phase = Phase::Gone;
        out.push(LifecycleEffect::Report(report));
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use LifecycleEffect as F;
    use LifecycleEvent as E;

    /// Applies the events and returns their effects, in order.
    fn play(lifecycle: &mut Lifecycle, events: &[LifecycleEvent]) -> Vec<LifecycleEffect> {
        let mut out = Vec::new();
        for event in events {
            lifecycle.step(*event, &mut out);
        }
        out
    }

    fn live(origin: Origin) -> Lifecycle {
        let mut lifecycle = Lifecycle::new(origin);
        let done = play(&mut lifecycle, &[E::Prepared, E::Opened, E::Started]);
        assert_eq!(
            done,
            [F::Open, F::Fetch, F::RunStart, F::Report(Report::Live)]
        );
        lifecycle
    }

    #[test]
    fn a_device_is_removed_only_after_its_fetches_end_and_its_node_is_closed() {
        for order in [
            [E::StopDone, E::AllWithdrawn],
            [E::AllWithdrawn, E::StopDone],
        ] {
            let mut lifecycle = live(Origin::Created);
            let stop = play(&mut lifecycle, &[E::StopRequested { force: false }]);
            assert_eq!(stop, [F::RunStop { force: false }]);
            assert_eq!(play(&mut lifecycle, &order[..1]), []);
            assert_eq!(play(&mut lifecycle, &order[1..]), [F::Close]);
            assert_eq!(play(&mut lifecycle, &[E::Closed]), [F::RunRemove]);
            assert_eq!(
                play(&mut lifecycle, &[E::Removed]),
                [F::Report(Report::Stopped)]
            );
            assert_eq!(lifecycle.phase(), Phase::Gone);
        }
    }

    #[test]
    fn a_device_in_use_keeps_serving_after_a_refused_stop() {
        let mut lifecycle = live(Origin::Created);
        let events = [E::StopRequested { force: false }, E::StopFailed];
        let done = play(&mut lifecycle, &events);
        assert_eq!(
            done,
            [F::RunStop { force: false }, F::Report(Report::StopRefused)]
        );
        assert_eq!(lifecycle.phase(), Phase::Live);
    }

    #[test]
    fn an_early_stop_is_deferred_until_the_device_has_started() {
        let mut lifecycle = Lifecycle::new(Origin::Created);
        let early = [E::StopRequested { force: false }, E::Prepared, E::Opened];
        assert_eq!(
            play(&mut lifecycle, &early),
            [F::Open, F::Fetch, F::RunStart]
        );
        let stop = F::RunStop { force: false };
        assert_eq!(
            play(&mut lifecycle, &[E::Started]),
            [F::Report(Report::Live), stop]
        );
    }

    #[test]
    fn a_failed_start_leaves_no_device_behind() {
        let mut lifecycle = Lifecycle::new(Origin::Created);
        play(&mut lifecycle, &[E::Prepared, E::Opened]);
        assert_eq!(
            play(&mut lifecycle, &[E::StartFailed]),
            [F::RunStop { force: true }]
        );
        let rest = [E::AllWithdrawn, E::StopDone, E::Closed, E::Removed];
        let done = [F::Close, F::RunRemove, F::Report(Report::Failed)];
        assert_eq!(play(&mut lifecycle, &rest), done);
    }

    #[test]
    fn a_failure_never_removes_a_recovered_device() {
        let table: [&[LifecycleEvent]; 4] = [
            &[E::PrepareFailed],
            &[E::Prepared, E::OpenFailed],
            &[E::Prepared, E::Opened, E::StartFailed],
            &[E::Prepared, E::Opened, E::Started, E::TagFailed],
        ];
        for events in table {
            let mut lifecycle = Lifecycle::new(Origin::Recovered);
            let done = play(&mut lifecycle, events);
            assert_eq!(done.last(), Some(&F::Report(Report::Failed)), "{events:?}");
            let harms = |f: &LifecycleEffect| matches!(f, F::RunRemove | F::RunStop { .. });
            assert!(!done.iter().any(harms), "{events:?}");
        }
    }

    #[test]
    fn a_device_stopped_by_another_process_is_closed_and_removed() {
        let mut lifecycle = live(Origin::Created);
        let done = play(&mut lifecycle, &[E::AllWithdrawn, E::Closed, E::Removed]);
        assert_eq!(done, [F::Close, F::RunRemove, F::Report(Report::Stopped)]);
    }

    #[test]
    fn a_stranded_device_ignores_further_events() {
        let mut lifecycle = live(Origin::Created);
        assert_eq!(
            play(&mut lifecycle, &[E::TagFailed]),
            [F::Report(Report::Failed)]
        );
        let late = [
            E::StopRequested { force: true },
            E::AllWithdrawn,
            E::TagFailed,
        ];
        assert_eq!(play(&mut lifecycle, &late), []);
        assert_eq!(lifecycle.phase(), Phase::Stranded);
    }

    #[test]
    fn a_second_stop_request_is_ignored() {
        let mut lifecycle = live(Origin::Created);
        let twice = [
            E::StopRequested { force: false },
            E::StopRequested { force: true },
        ];
        assert_eq!(play(&mut lifecycle, &twice), [F::RunStop { force: false }]);
    }
}
