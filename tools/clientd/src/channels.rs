//! The message channels between the control thread and the reactor threads.
//!
//! Both directions are bounded, and neither loses messages. The control thread waits while a reactor's mailbox is
//! full. A reactor never waits; it queues the messages that do not fit.

use crate::metrics::{self, ReactorMetrics};
use clientd_front_ends::SharedState;
use host::{Notice, Request, VolumeEvent};
use prometheus_client::registry::Registry;
use reactor::Mailbox;
use reactor_tls::Credentials;
use shardmap::level::Level;
use shardmap::units::VolumeId;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::oneshot;
use volume::{MetadAnswer, PathPolicy};

pub(crate) const TO_REACTOR_MAX: usize = 1024;
/// The capacity of the channel to the control thread. A reactor queues further messages itself.
pub(crate) const TO_CONTROL_MAX: usize = 4096;
/// How long the control thread waits before it retries a full mailbox.
const RETRY_INTERVAL: Duration = Duration::from_millis(1);

#[derive(Debug)]
pub(crate) enum ToReactor {
    /// A request of the host's state machine for one volume.
    Volume(VolumeId, Request),
    /// All volumes that the operator wants attached to this host.
    Wanted(BTreeSet<VolumeId>),
    Metad(MetadAnswer),
    /// The policy that the credentials follow from now on.
    Policy(PathPolicy),
    /// A request for the current metrics.
    Metrics(oneshot::Sender<ReactorMetrics>),
}

/// The control thread's ends of the channels to the reactors.
#[derive(Clone, Debug)]
pub(crate) struct Reactors {
    mailboxes: Arc<[Mailbox<ToReactor>]>,
    front_ends: SharedState,
    credentials: Credentials,
}

impl Reactors {
    pub(crate) fn new(
        mailboxes: Vec<Mailbox<ToReactor>>,
        front_ends: SharedState,
        credentials: Credentials,
    ) -> Self {
        let mailboxes = mailboxes.into();
        Self {
            mailboxes,
            front_ends,
            credentials,
        }
    }

    /// Returns the TLS credentials that all reactors share.
    pub(crate) const fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    pub(crate) async fn set_policy(&self, policy: &PathPolicy) {
        for mailbox in &*self.mailboxes {
            send(mailbox, ToReactor::Policy(policy.clone())).await;
        }
    }

    pub(crate) async fn send(&self, reactor: usize, message: ToReactor) {
        send(&self.mailboxes[reactor], message).await;
    }

    pub(crate) fn set_level(&self, level: Level) {
        self.front_ends.set_level(level);
    }

    /// Tells all reactors which volumes are wanted on this host, and deletes the NBD records of the others.
    pub(crate) async fn set_wanted(&self, wanted: &BTreeSet<VolumeId>) {
        for mailbox in &*self.mailboxes {
            send(mailbox, ToReactor::Wanted(wanted.clone())).await;
        }
        // The reactors do not delete the records themselves, because a reactor that lags behind would apply an old list
        // to the new records of another.
        self.front_ends.forget_unwanted(wanted);
    }

    /// Collects the metrics of all reactors, one after another.
    pub(crate) async fn scrape(&self) -> Registry {
        let mut all = Vec::new();
        for mailbox in &*self.mailboxes {
            let (answer, answered) = oneshot::channel();
            send(mailbox, ToReactor::Metrics(answer)).await;
            match answered.await {
                Ok(metrics) => all.push(metrics),
                // The reactor is exiting, and so is the program.
                Err(_) => return Registry::default(),
            }
        }
        metrics::registry(&all, self.credentials.counters())
    }
}

/// Sends a message to a reactor, waiting while its mailbox is full.
async fn send(mailbox: &Mailbox<ToReactor>, mut message: ToReactor) {
    while let Err(back) = mailbox.send(message) {
        message = back;
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Returns whether a message supersedes an earlier one.
fn replaces(message: &Notice, earlier: &Notice) -> bool {
    match (message, earlier) {
        (
            Notice::Volume(volume, VolumeEvent::Status { .. }),
            Notice::Volume(other, VolumeEvent::Status { .. }),
        ) => volume == other,
        (Notice::Progress(volume, now), Notice::Progress(other, then)) => {
            (volume, now.store) == (other, then.store)
        }
        (Notice::Rates(_), Notice::Rates(_)) => true,
        _ => false,
    }
}

/// The control thread's end of the channel from the reactors. The messages of each reactor arrive in order.
pub(crate) type ControlReceiver = mpsc::Receiver<Notice>;

/// A reactor's end of the channel to the control thread.
#[derive(Debug)]
pub(crate) struct ControlSender {
    channel: mpsc::Sender<Notice>,
    /// The messages that did not fit into the channel, in order. Of repeated status and progress reports, only the
    /// newest is kept.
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

    /// Sends the queued messages that fit into the channel. Returns false if some remain.
    pub(crate) fn flush(&mut self) -> bool {
        while let Some(message) = self.waiting.pop_front() {
            match self.channel.try_send(message) {
                Ok(()) => {}
                Err(TrySendError::Full(message)) => {
                    self.waiting.push_front(message);
                    return false;
                }
                // The control thread is gone, and the process is about to exit.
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
            slow: [].into(),
            to_reconcile: 0,
            full: [].into(),
        };
        Notice::Volume(VOLUME, status)
    }

    #[test]
    fn messages_that_do_not_fit_into_the_channel_arrive_later_and_in_order() {
        let (channel, mut control) = mpsc::channel(1);
        let mut sender = ControlSender::new(channel);
        sender.send(Notice::ResilverAborted(VOLUME));
        sender.send(status(false));
        sender.send(Notice::Volume(VOLUME, VolumeEvent::Detached));
        sender.send(status(true));
        assert!(!sender.flush());
        let mut received = Vec::new();
        while let Ok(message) = control.try_recv() {
            received.push(message);
            sender.flush();
        }
        assert!(sender.flush());
        assert!(matches!(
            received[..],
            [
                Notice::ResilverAborted(VOLUME),
                Notice::Volume(VOLUME, VolumeEvent::Detached),
                Notice::Volume(VOLUME, VolumeEvent::Status { serving: true, .. }),
            ]
        ));
    }
}
