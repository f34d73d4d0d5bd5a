//! What the control thread and the reactor thread say to each other.
//!
//! Both ways are bounded, and nothing is lost on them: control waits until the reactor has room, and the reactor,
//! which never waits, keeps what control has no room for.

use host::{Notice, Request, VolumeEvent};
use prometheus_client::registry::Registry;
use reactor::Mailbox;
use shardmap::units::VolumeId;
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::oneshot;
use volume::MetadAnswer;

pub(crate) const TO_REACTOR_MAX: usize = 1024;
/// Messages that may wait for control before the reactor keeps them.
pub(crate) const TO_CONTROL_MAX: usize = 4096;
/// How long control waits before it looks for room again.
const ROOM_PAUSE: Duration = Duration::from_millis(1);

#[derive(Debug)]
pub(crate) enum ToReactor {
    /// What the host wants of a volume.
    Volume(VolumeId, Request),
    /// All volumes that the operator wants attached to this host.
    Wanted(BTreeSet<VolumeId>),
    Metad(MetadAnswer),
    /// Figures for a scrape.
    Metrics(oneshot::Sender<Registry>),
}

/// Hands a message to the reactor, as soon as it has room.
pub(crate) async fn send(mailbox: &Mailbox<ToReactor>, mut message: ToReactor) {
    while let Err(back) = mailbox.send(message) {
        message = back;
        tokio::time::sleep(ROOM_PAUSE).await;
    }
}

/// Whether a message makes an earlier one worthless.
fn replaces(message: &Notice, earlier: &Notice) -> bool {
    match (message, earlier) {
        (
            Notice::Volume(volume, VolumeEvent::Status { .. }),
            Notice::Volume(other, VolumeEvent::Status { .. }),
        ) => volume == other,
        (Notice::Progress(volume, now), Notice::Progress(other, then)) => {
            (volume, now.store) == (other, then.store)
        }
        _ => false,
    }
}

/// Control's end.
pub(crate) type ControlReceiver = mpsc::Receiver<Notice>;

/// The reactor's end of the way to control.
#[derive(Debug)]
pub(crate) struct ControlSender {
    channel: mpsc::Sender<Notice>,
    /// What control had no room for, in order; of what is said again and again, the newest.
    waiting: VecDeque<Notice>,
}

impl ControlSender {
    pub(crate) fn new(channel: mpsc::Sender<Notice>) -> Self {
        Self {
            channel,
            waiting: VecDeque::new(),
        }
    }

    pub(crate) fn send(&mut self, message: Notice) {
        self.waiting.retain(|earlier| !replaces(&message, earlier));
        self.waiting.push_back(message);
        self.flush();
    }

    /// Sends what waits, as far as there is room. False if something has to wait on.
    pub(crate) fn flush(&mut self) -> bool {
        while let Some(message) = self.waiting.pop_front() {
            match self.channel.try_send(message) {
                Ok(()) => {}
                Err(TrySendError::Full(message)) => {
                    self.waiting.push_front(message);
                    return false;
                }
                // Control is gone, and the process about to end.
                Err(TrySendError::Closed(_)) => {}
            }
        }
        true
    }
}

#[cfg(test)]
mod test {
    use super::*;

    const VOLUME: VolumeId = VolumeId([7; 16]);

    fn status(serving: bool) -> Notice {
        let out_of_sync = Vec::new();
        let status = VolumeEvent::Status {
            serving,
            out_of_sync,
            to_compare: 0,
        };
        Notice::Volume(VOLUME, status)
    }

    #[test]
    fn what_control_has_no_room_for_comes_later_and_in_order() {
        let (channel, mut control) = mpsc::channel(1);
        let mut sender = ControlSender::new(channel);
        sender.send(Notice::ResilverDropped(VOLUME));
        sender.send(status(false));
        sender.send(Notice::Volume(VOLUME, VolumeEvent::Detached));
        sender.send(status(true));
        assert!(!sender.flush());
        let mut heard = Vec::new();
        while let Ok(message) = control.try_recv() {
            heard.push(message);
            sender.flush();
        }
        assert!(sender.flush());
        assert!(matches!(
            heard[..],
            [
                Notice::ResilverDropped(VOLUME),
                Notice::Volume(VOLUME, VolumeEvent::Detached),
                Notice::Volume(VOLUME, VolumeEvent::Status { serving: true, .. }),
            ]
        ));
    }
}
