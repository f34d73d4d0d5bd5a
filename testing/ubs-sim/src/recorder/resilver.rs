//! Records what the successive clients of a volume see, for `tla/TraceResilver.tla`.
//!
//! A trace ends at a failed write, and before a superseded client that keeps running.

use super::view::{Cover, Ended, Request, Requests};
use super::{HIDDEN, Recorder, Seen, Story};
use crate::sim::Sim;
use shardmap::units::StoreId;
use std::collections::{BTreeMap, BTreeSet};
use volume::{CommandFacts, CommandKind};

#[derive(Debug, Default)]
struct Client {
    host: usize,
    isr: BTreeSet<StoreId>,
    /// The smaller in-sync set that the client has requested, if any.
    asked: Option<BTreeSet<StoreId>>,
    open: BTreeSet<StoreId>,
    /// The client serves the block.
    attached: bool,
    requests: Requests,
    target: Option<StoreId>,
    covers: BTreeMap<StoreId, Cover>,
}

/// The recorder for `TraceResilver`.
#[derive(Debug)]
pub(crate) struct ResilverRecorder {
    pub(super) story: Story,
    client: Option<Client>,
}

impl ResilverRecorder {
    pub(super) const fn new(story: Story) -> Self {
        Self {
            story,
            client: None,
        }
    }

    fn attached(&mut self) -> Option<&mut Client> {
        self.client.as_mut().filter(|c| c.attached)
    }

    /// Records a change of the membership.
    fn members(&mut self, isr: BTreeSet<StoreId>) {
        let Some(client) = &mut self.client else {
            return;
        };
        client.asked = None;
        let was = std::mem::replace(&mut client.isr, isr.clone());
        if !client.attached {
            return;
        }
        if !was.is_subset(&isr) {
            let set = self.story.set(&isr);
            self.story.log("exclude", &set);
        }
        for store in isr.difference(&was) {
            self.story.store("join", *store);
        }
    }

    fn propose(&mut self, isr: BTreeSet<StoreId>) {
        let Some(client) = self.client.as_mut().filter(|c| c.isr != isr) else {
            return; // the change concerns only other shards
        };
        client.asked = Some(isr.clone());
        if client.attached {
            let set = self.story.set(&isr);
            self.story.log("propose", &set);
        }
    }

    fn broken(&mut self, store: StoreId) {
        let Some(client) = &mut self.client else {
            return;
        };
        client.open.remove(&store);
        client.covers.entry(store).or_default().breaks();
        if client.attached {
            self.story.store("break", store);
        }
    }

    fn sent_flush(&mut self, store: StoreId) {
        if let Some(client) = &mut self.client {
            client.covers.entry(store).or_default().sends_flush();
        }
    }

    fn heard_flush(&mut self, store: StoreId) {
        let Some(client) = &mut self.client else {
            return;
        };
        let cover = client.covers.entry(store).or_default();
        let tells = cover.unflushed || client.target == Some(store);
        let covers = cover.flushed();
        if client.attached && tells {
            let (name, covers) = (
                self.story.name(store),
                if covers { "TRUE" } else { "FALSE" },
            );
            self.story
                .log("flush", &format!("s |-> {name}, c |-> {covers}"));
        }
    }

    fn gone(&mut self) {
        if self.client.take().is_some_and(|c| c.attached) {
            self.story.log("gone", "");
        }
    }
}

impl Sim {
    fn resilver(&mut self) -> Option<&mut ResilverRecorder> {
        match self.recorder.as_deref_mut() {
            Some(Recorder::Resilver(it)) if it.story.ended.is_none() => Some(it),
            Some(Recorder::Resilver(_) | Recorder::Shard(_)) | None => None,
        }
    }

    /// Returns the recorder if the client that it follows is on this host.
    fn followed(&mut self, host: usize) -> Option<&mut ResilverRecorder> {
        self.resilver()
            .filter(|r| r.client.as_ref().is_some_and(|c| c.host == host))
    }

    pub(super) fn resilver_grant(&mut self, host: usize, isr: &BTreeSet<StoreId>) {
        let stores = self.stores_of_block();
        let Some(recorder) = self.resilver() else {
            return;
        };
        if recorder.client.as_ref().is_some_and(|c| c.attached) {
            return recorder.story.end("a superseded client keeps running");
        }
        recorder.story.stores = stores;
        let isr = isr
            .iter()
            .copied()
            .filter(|s| recorder.story.stores.contains(s));
        recorder.client = Some(Client {
            host,
            isr: isr.collect(),
            ..Client::default()
        });
    }

    pub(super) fn resilver_gone(&mut self, host: usize) {
        if let Some(recorder) = self.followed(host) {
            recorder.gone();
        }
    }

    pub(super) fn resilver_crash(&mut self, store: StoreId, value: usize) {
        if let Some(ResilverRecorder { story, .. }) = self.resilver() {
            let name = story.name(store);
            story.log("crash", &format!("s |-> {name}, v |-> {value}"));
        }
    }

    pub(super) fn resilver_loss(&mut self, store: StoreId) {
        if let Some(recorder) = self.resilver() {
            recorder.story.store("loss", store);
        }
    }

    pub(super) fn resilver_done(&mut self, host: usize, request: &Request<'_>) {
        let Some(ResilverRecorder { story, client }) = self.followed(host) else {
            return;
        };
        let client = client.as_mut().filter(|c| c.attached);
        match client.and_then(|c| c.requests.end(story, request)) {
            Some(Ended::Failed) => story.end("a write failed"),
            Some(Ended::Foreign) => story.end("a read returned foreign data"),
            Some(Ended::Ack { number, durable }) => {
                story.log("ack", &format!("v |-> {number}"));
                if durable {
                    story.log("flushed", "");
                }
            }
            Some(Ended::Read(number)) => story.log("read", &format!("v |-> {number}")),
            Some(Ended::Flushed) => story.log("flushed", ""),
            None => {}
        }
    }

    pub(super) fn resilver_sees(&mut self, host: usize, seen: &Seen) {
        let Some(recorder) = self.followed(host) else {
            return;
        };
        let client = recorder.client.as_mut().expect("checked above");
        let attached = client.attached;
        match seen {
            Seen::Opened(store) => {
                client.open.insert(*store);
                if attached {
                    self.record_open(host, *store);
                }
            }
            Seen::Broke(store) => recorder.broken(*store),
            Seen::Learnt(isr) => recorder.members(isr.clone()),
            Seen::Asks(isr) => recorder.propose(isr.clone()),
            Seen::Serves => self.record_attached(host),
            Seen::StartsResilver(store) => {
                self.record_attached(host);
                if let Some(recorder) = self.followed(host) {
                    recorder.client.as_mut().expect("checked above").target = Some(*store);
                    recorder.story.store("resilver", *store);
                }
            }
            Seen::Planned(store) => recorder.story.store("planned", *store),
            Seen::DropsTarget(store) => recorder.story.store("drop", *store),
            Seen::Stable if attached => recorder.story.log("stable", ""),
            Seen::Sent(facts) => self.record_sent(host, facts),
            Seen::Heard(facts) => self.record_heard(host, facts),
            Seen::AsksToJoin(..) | Seen::Stable => {}
        }
    }

    fn record_sent(&mut self, host: usize, facts: &CommandFacts) {
        let Some(recorder) = self.followed(host) else {
            return;
        };
        if facts.what == CommandKind::Flush {
            return recorder.sent_flush(facts.store);
        }
        if facts.what != CommandKind::Write || !recorder.story.is_hit(facts.range) {
            return;
        }
        // A region is written only after it has been reconciled.
        self.record_attached(host);
        let id = facts
            .request
            .expect("every write belongs to a host request");
        let op = self.hosts[host].ops.get(&id).copied();
        let Some(ResilverRecorder { story, client }) = self.followed(host) else {
            return;
        };
        let client = client.as_mut().expect("checked above");
        if let Some(action) = client.requests.write(story, id, op.as_ref()) {
            story.log(action, &format!("v |-> {}", story.number(id)));
        }
    }

    fn record_heard(&mut self, host: usize, facts: &CommandFacts) {
        let next_op = self.next_op;
        let Some(recorder) = self.followed(host) else {
            return;
        };
        let hit = recorder.story.is_hit(facts.range);
        let store = facts.store;
        if facts.what == CommandKind::Flush {
            return recorder.heard_flush(store);
        }
        if recorder.attached().is_none() {
            return;
        }
        let what = match facts.what {
            CommandKind::Write if hit => "land",
            CommandKind::Marks => "marks",
            CommandKind::Presence if hit => "presence",
            CommandKind::CopyRead if hit => "source",
            CommandKind::CopyWrite if hit => "copied",
            CommandKind::Complete => "complete",
            // These concern other blocks, or are part of another step in the model.
            CommandKind::Write
            | CommandKind::Presence
            | CommandKind::CopyRead
            | CommandKind::CopyWrite
            | CommandKind::ReconcileWrite
            | CommandKind::Stable
            | CommandKind::Flush => return,
        };
        recorder.story.store(what, store);
        if matches!(what, "land" | "copied") {
            let client = recorder.client.as_mut().expect("attached");
            client.requests.quiet_from = next_op;
            let cover = client.covers.entry(store).or_default();
            cover.answered(facts.durable);
            if facts.durable {
                let name = recorder.story.name(store);
                recorder
                    .story
                    .log("flush", &format!("s |-> {name}, c |-> TRUE"));
            }
        }
    }

    fn record_open(&mut self, host: usize, store: StoreId) {
        let suspect = self.suspects(host, store);
        if let Some(recorder) = self.resilver() {
            let name = recorder.story.name(store);
            recorder
                .story
                .log("open", &format!("s |-> {name}, sus |-> {suspect}"));
        }
    }

    /// Records the attach once the block's region is equal on all members, with those members and their value.
    fn record_attached(&mut self, host: usize) {
        let next_op = self.next_op;
        let Some(recorder) = self.followed(host) else {
            return;
        };
        let client = recorder.client.as_mut().expect("checked above");
        if std::mem::replace(&mut client.attached, true) {
            return;
        }
        client.requests.quiet_from = next_op;
        let (isr, open, asked) = (
            client.isr.clone(),
            client.open.clone(),
            client.asked.clone(),
        );
        let first = isr.first().copied();
        let value = self.value_on(first);
        let Some(recorder) = self.resilver() else {
            return;
        };
        let Some(value) = value else {
            return recorder.story.end(HIDDEN);
        };
        let fields = format!("{}, v |-> {value}", recorder.story.set(&isr));
        recorder.story.log("attach", &fields);
        // A store whose removal was requested had no session at that moment, but may have one by now.
        let smaller = asked.filter(|to| to.is_subset(&isr));
        let stay = smaller.clone().unwrap_or_else(|| isr.clone());
        for store in isr
            .iter()
            .filter(|s| !open.contains(s) || !stay.contains(s))
        {
            recorder.story.store("break", *store);
        }
        if let Some(smaller) = smaller {
            let set = recorder.story.set(&smaller);
            recorder.story.log("propose", &set);
        }
        for store in open.difference(&stay) {
            self.record_open(host, *store);
        }
    }
}
