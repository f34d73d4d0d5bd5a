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
use shardmap::units::{ReplicaId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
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

/// What a message describes, if it supersedes earlier messages about the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Topic {
    Status(VolumeId),
    Membership(VolumeId),
    Progress(VolumeId, ReplicaId),
    Rates,
}

const fn topic_of(message: &Notice) -> Option<Topic> {
    match message {
        Notice::Volume(volume, VolumeEvent::Status { .. }) => Some(Topic::Status(*volume)),
        Notice::Membership(request) => Some(Topic::Membership(request.volume)),
        Notice::Progress(volume, progress) => Some(Topic::Progress(*volume, progress.store)),
        Notice::Rates(_) => Some(Topic::Rates),
        Notice::Volume(..)
        | Notice::Snapshot(_)
        | Notice::GuessesOverwritten(..)
        | Notice::ResilverAborted(_)
        | Notice::Resilvered(..)
        | Notice::Observed(_) => None,
    }
}

/// The control thread's end of the channel from the reactors. The messages of each reactor arrive in order.
pub(crate) type ControlReceiver = mpsc::Receiver<Notice>;

/// A reactor's end of the channel to the control thread.
#[derive(Debug)]
pub(crate) struct ControlSender {
    channel: mpsc::Sender<Notice>,
    /// The messages that did not fit into the channel, by increasing number. Only the newest of each topic is kept.
    waiting: BTreeMap<u64, Notice>,
    /// The number of the waiting message of each topic.
    newest: BTreeMap<Topic, u64>,
    next_number: u64,
}

impl ControlSender {
    pub(crate) const fn new(channel: mpsc::Sender<Notice>) -> Self {
        Self {
            channel,
            waiting: BTreeMap::new(),
            newest: BTreeMap::new(),
            next_number: 0,
        }
    }

    pub(crate) fn send(&mut self, message: Notice) {
        self.next_number += 1;
        if let Some(topic) = topic_of(&message)
            && let Some(earlier) = self.newest.insert(topic, self.next_number)
        {
            self.waiting.remove(&earlier);
        }
        self.waiting.insert(self.next_number, message);
        self.flush();
    }

    /// Sends the queued messages that fit into the channel. Returns false if some remain.
    pub(crate) fn flush(&mut self) -> bool {
        while let Some((number, message)) = self.waiting.pop_first() {
            let topic = topic_of(&message);
            match self.channel.try_send(message) {
                Err(TrySendError::Full(message)) => {
                    self.waiting.insert(number, message);
                    return false;
                }
                // If the control thread is gone, the process is about to exit.
                Ok(()) | Err(TrySendError::Closed(_)) => {}
            }
            if let Some(topic) = topic {
                self.newest.remove(&topic);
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
