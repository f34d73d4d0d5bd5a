//! Turns the leader's observations into entries of the cluster's event log, for example that a daemon went offline or a
//! resilver began. The leader observes these in memory only, so it must propose a command to record each one.

use crate::Leader;
use control_api::{Liveness, Reporter, ResilverOutcome, ResilverReport, VolumeOnStore};
use control_state::{Command, HostId, State, Subject};
use shardmap::units::{ServerId, StoreId};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// A daemon became online, suspect or offline.
    Liveness(Reporter, Liveness),
    ResilverBegan(ResilverReport),
    ResilverEnded(ResilverReport),
    /// The leader refused a second process with the identity of a live daemon.
    DuplicateRefused(Reporter),
    /// The leader refused this server a store that another server serves.
    CopyRefused(StoreId, ServerId),
    /// The automatic replacement of a store began.
    StoreReplacementBegan(StoreId),
    /// Hosts began to report a store as slow, and this is one of them.
    StoreSlow(StoreId, HostId),
    StoreNoLongerSlow(StoreId),
    /// The leader ended the evacuation of a slow store, to replace lost replicas there.
    SlowStoreNeeded(StoreId),
    /// A store became full, and these volumes take the most space on it.
    StoreFull(StoreId, Vec<VolumeOnStore>),
    StoreHasSpace(StoreId),
}

impl Leader {
    /// Returns the commands that write new events to the event log. If one cannot be committed, the driver drops the
    /// rest.
    pub fn take_events(&mut self, state: &State) -> Vec<Command> {
        let described = self.events.drain(..).map(|event| describe(state, &event));
        described
            .map(|(subject, text)| Command::Note { subject, text })
            .collect()
    }
}

fn describe(state: &State, event: &Event) -> (Subject, String) {
    match event {
        Event::Liveness(daemon, liveness) => {
            let (subject, name) = daemon_name(state, *daemon);
            let what = match liveness {
                Liveness::Online | Liveness::Unknown => "is online again",
                Liveness::Suspect => "is suspect: its reports have stopped",
                Liveness::Offline => "is offline",
            };
            (subject, format!("{name} {what}"))
        }
        Event::DuplicateRefused(daemon) => {
            let (subject, name) = daemon_name(state, *daemon);
            let what = "a second process with its identity was refused: was its machine copied?";
            (subject, format!("{name}: {what}"))
        }
        Event::CopyRefused(store, server) => {
            let (store_name, server) = (state.store_name(*store), state.server_name(*server));
            let text = format!(
                "{server} has a copy of {store_name}, which another server already serves: the copy was refused"
            );
            (Subject::Store(*store), text)
        }
        Event::StoreReplacementBegan(store) => {
            let name = state.store_name(*store);
            let text = format!(
                "{name} has been offline for too long: its replicas are being replaced on other stores"
            );
            (Subject::Store(*store), text)
        }
        Event::StoreSlow(store, host) => {
            let (name, host) = (state.store_name(*store), state.host_name(*host));
            let text = format!(
                "{name} is slow, as reported by host {host}: check its disk and its network, or move its replicas \
                 with `ubsctl store evacuate {store}`"
            );
            (Subject::Store(*store), text)
        }
        Event::StoreNoLongerSlow(store) => {
            let text = format!("{} is no longer reported as slow", state.store_name(*store));
            (Subject::Store(*store), text)
        }
        Event::SlowStoreNeeded(store) => {
            let name = state.store_name(*store);
            let text = format!(
                "{name} was evacuated as slow, and is used again because no other store can replace a lost replica"
            );
            (Subject::Store(*store), text)
        }
        Event::StoreFull(store, largest) => describe_full_store(state, *store, largest),
        Event::StoreHasSpace(store) => {
            let text = format!("{} has free space again", state.store_name(*store));
            (Subject::Store(*store), text)
        }
        Event::ResilverBegan(r) => {
            let bytes = r.total_bytes;
            describe_resilver(state, r, &format!("began, {bytes} bytes to examine"))
        }
        Event::ResilverEnded(r) => {
            let how = match r.outcome {
                ResilverOutcome::Complete => "complete",
                ResilverOutcome::Failed | ResilverOutcome::Running => {
                    "aborted (it will be retried)"
                }
            };
            let took_ms = r.ended_unix_ms.saturating_sub(r.started_unix_ms);
            let bytes = r.done_bytes;
            describe_resilver(state, r, &format!("{how}: {bytes} bytes in {took_ms} ms"))
        }
    }
}

/// Returns the subject and the name of a daemon in the event log.
pub(crate) fn daemon_name(state: &State, daemon: Reporter) -> (Subject, String) {
    match daemon {
        Reporter::Server(id) => (
            Subject::Server(id),
            format!("server {}", state.server_name(id)),
        ),
        Reporter::Host(id) => (Subject::Host(id), format!("host {}", state.host_name(id))),
    }
}

fn describe_full_store(
    state: &State,
    store: StoreId,
    largest: &[VolumeOnStore],
) -> (Subject, String) {
    let volumes = match largest {
        [] => String::new(),
        some => format!("; its largest volumes: {}", VolumeOnStore::list(some)),
    };
    let name = state.store_name(store);
    let text = format!("{name} is full{volumes}; `ubsctl doctor` shows how to free space");
    (Subject::Store(store), text)
}

fn describe_resilver(state: &State, r: &ResilverReport, what: &str) -> (Subject, String) {
    let (volume, store) = (
        state.volume_name(r.volume),
        state.store_name(r.store.real_id()),
    );
    (
        Subject::Volume(r.volume),
        format!("resilver of volume {volume} to {store} {what}"),
    )
}
