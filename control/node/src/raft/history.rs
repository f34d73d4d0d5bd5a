//! Handles a copy of metad's replicated state and its log position (`History`) outside a running Raft instance. Encodes
//! it as a metadata backup (*image*). In a recovery or restore, writes it to a new data directory as the start of a new
//! history of the cluster (*lineage*).
//!
//! ```text
//! image   length of the first record u32 | SnapshotMeta record | Snapshot record     (see `record`)
//! ```

use super::LogId;
use super::machine::{Meta, SnapshotStore, open_state};
use super::record::{self, Kind};
use control_api::wall_clock::unix_ms;
use control_leader::members::lineage_after;
use control_state::{ClientId, Command, Envelope, Reply, State, apply_restore};
use openraft::{BasicNode, Membership, SnapshotMeta, StoredMembership};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use uuid::Uuid;

#[derive(Clone, Debug)]
pub(crate) struct History {
    pub(crate) state: State,
    pub(crate) last: LogId,
    pub(crate) membership: StoredMembership<u64, BasicNode>,
}

fn damaged(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

impl History {
    /// Encodes the state and its position as one image, at the state's own level.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let meta = SnapshotMeta {
            last_log_id: Some(self.last),
            last_membership: self.membership.clone(),
            snapshot_id: self.last.to_string(),
        };
        let meta = record::seal(Kind::SnapshotMeta, &meta);
        let length = u32::try_from(meta.len()).expect("a few members");
        let state = record::seal_at(self.state.level(), Kind::Snapshot, &self.state);
        [&length.to_le_bytes(), &*meta, &state].concat()
    }

    /// Decodes and checks an image.
    pub(crate) fn decode(image: &[u8]) -> io::Result<Self> {
        let cut = || damaged("the metadata backup is truncated");
        let (length, rest) = image.split_first_chunk::<4>().ok_or_else(cut)?;
        let length = usize::try_from(u32::from_le_bytes(*length)).map_err(io::Error::other)?;
        let (meta, state) = rest.split_at_checked(length).ok_or_else(cut)?;
        let meta: Meta = record::open(Kind::SnapshotMeta, meta)?;
        let state = open_state(state)?;
        if state.cluster.is_none() {
            return Err(damaged("the metadata backup contains no cluster"));
        }
        Ok(Self {
            state,
            last: meta
                .last_log_id
                .ok_or_else(|| damaged("the metadata backup contains no log position"))?,
            membership: meta.last_membership,
        })
    }

    /// Returns the first lineage that a member of this class may start, above both the state's lineage and `after`.
    pub(crate) fn next_lineage(&self, after: u16, lineage_class: usize) -> io::Result<u16> {
        let ours = self.state.cluster.as_ref().map_or(0, |c| c.lineage);
        lineage_after(ours.max(after), lineage_class)
            .ok_or_else(|| io::Error::other("all lineage numbers are used up"))
    }

    /// Writes the state to a new directory, as the start of a new lineage with this member as the only one.
    pub(crate) fn begin_lineage(
        mut self,
        lineage: u16,
        dir: &Path,
        map_bytes: usize,
        id: u64,
        address: &str,
    ) -> io::Result<()> {
        let begin = Envelope {
            level: self.state.level(),
            client: ClientId(Uuid::new_v4()),
            sequence: 1,
            at_unix_ms: unix_ms(),
            command: Command::BeginLineage { lineage },
        };
        let last = self.last;
        if let (Reply::Refused(refusal), _) = apply_restore(&mut self.state, last.index, begin) {
            return Err(io::Error::other(refusal.to_string()));
        }
        let node = BTreeMap::from([(id, BasicNode::new(address))]);
        let alone = Membership::new(vec![BTreeSet::from([id])], node);
        self.membership = StoredMembership::new(Some(last), alone);
        self.write_snapshot(dir, map_bytes, format!("{last}-lineage-{lineage}"))
    }

    /// Writes the state to a new directory, as a Raft snapshot.
    pub(crate) fn write_snapshot(
        &self,
        dir: &Path,
        map_bytes: usize,
        id: String,
    ) -> io::Result<()> {
        let meta = SnapshotMeta {
            last_log_id: Some(self.last),
            last_membership: self.membership.clone(),
            snapshot_id: id,
        };
        let bytes = record::seal_at(self.state.level(), Kind::Snapshot, &self.state);
        open_state(&bytes)?;
        let store = SnapshotStore::open(dir, map_bytes)?;
        store.put(&meta, &bytes)?;
        store.close();
        Ok(())
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use control_leader::members::LINEAGE_CLASSES;
    use control_state::apply;
    use openraft::CommittedLeaderId;

    fn history() -> History {
        let mut state = State::default();
        let begin = Envelope {
            level: shardmap::level::Level::NEWEST,
            client: ClientId(Uuid::from_u128(1)),
            sequence: 1,
            at_unix_ms: 0,
            command: Command::InitCluster {
                uuid: Uuid::from_u128(2),
                name: "lab".into(),
            },
        };
        apply(&mut state, 3, begin);
        History {
            state,
            last: LogId::new(CommittedLeaderId::new(1, 1), 3),
            membership: StoredMembership::default(),
        }
    }

    #[test]
    fn an_image_round_trips_and_corruption_is_detected() {
        let image = history().encode();
        let opened = History::decode(&image).unwrap();
        assert_eq!((opened.last.index, &opened.state), (3, &history().state));
        for bytes in 0..image.len() {
            assert!(History::decode(&image[..bytes]).is_err(), "{bytes} bytes");
        }
        for byte in 0..image.len() {
            let mut corrupt = image.clone();
            corrupt[byte] ^= 4;
            assert!(History::decode(&corrupt).is_err(), "byte {byte}");
        }
    }

    #[test]
    fn no_two_members_begin_the_same_lineage() {
        let history = history();
        let begun = |after| (0..5).map(move |lineage_class| (after, lineage_class));
        let begun = [0, 1, 9, 60].into_iter().flat_map(begun);
        for (after, lineage_class) in begun {
            let lineage = history.next_lineage(after, lineage_class).unwrap();
            assert!(
                lineage > after.max(1) && usize::from(lineage) % LINEAGE_CLASSES == lineage_class
            );
        }
        assert!(history.next_lineage(u16::MAX, 0).is_err());
    }
}
