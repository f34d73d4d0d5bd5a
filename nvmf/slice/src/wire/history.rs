//! Encodes and decodes the fields of ReadHistory and SetPeerOpenIds.

use super::{Field, Malformed};
use crate::history::{HISTORY_LIST_MAX, History, IssuedOpenId, OpenIdRun};

/// Returns the maximum length of the response to a ReadHistory.
pub(super) fn history_bytes(with_lists: bool) -> u32 {
    let lists = u32::try_from(HISTORY_LIST_MAX * (12 + 32)).expect("a small constant");
    56 + u32::from(with_lists) * lists
}

fn put_list(list: &[impl Field], to: &mut Vec<u8>) {
    u32::try_from(list.len()).expect("bounded").put(to);
    list.iter().for_each(|item| item.put(to));
}

fn take_list<T: Field>(from: &mut &[u8]) -> Result<Vec<T>, Malformed> {
    let count = u32::take(from)? as usize;
    if count > HISTORY_LIST_MAX {
        return Err(Malformed::Field);
    }
    (0..count).map(|_| T::take(from)).collect()
}

impl Field for IssuedOpenId {
    fn put(&self, to: &mut Vec<u8>) {
        self.store.put(to);
        self.open_id.put(to);
        self.proof.put(to);
    }

    fn take(from: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(Self {
            store: Field::take(from)?,
            open_id: Field::take(from)?,
            proof: Field::take(from)?,
        })
    }
}

impl Field for Vec<IssuedOpenId> {
    fn put(&self, to: &mut Vec<u8>) {
        put_list(self, to);
    }

    fn take(from: &mut &[u8]) -> Result<Self, Malformed> {
        take_list(from)
    }
}

impl Field for OpenIdRun {
    fn put(&self, to: &mut Vec<u8>) {
        self.last.put(to);
        self.earlier.put(to);
    }

    fn take(from: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(Self {
            last: Field::take(from)?,
            earlier: Field::take(from)?,
        })
    }
}

impl Field for History {
    fn put(&self, to: &mut Vec<u8>) {
        self.current.put(to);
        self.advances.put(to);
        self.pending.put(to);
        self.writes.put(to);
        put_list(&self.runs, to);
        put_list(&self.peers, to);
    }

    fn take(from: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(Self {
            current: Field::take(from)?,
            advances: Field::take(from)?,
            pending: Field::take(from)?,
            writes: Field::take(from)?,
            runs: take_list(from)?,
            peers: take_list(from)?,
        })
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use shardmap::units::OpenId;

    #[test]
    fn the_longest_history_fills_its_reply_and_a_longer_list_is_refused() {
        let current = IssuedOpenId {
            store: [1; 16],
            open_id: OpenId(2),
            proof: 3,
        };
        let mut history = History {
            current,
            advances: true,
            pending: 2,
            writes: 4,
            runs: vec![
                OpenIdRun {
                    last: OpenId(5),
                    earlier: 6
                };
                HISTORY_LIST_MAX
            ],
            peers: vec![current; HISTORY_LIST_MAX],
        };
        let encode = |history: &History| {
            let mut bytes = Vec::new();
            history.put(&mut bytes);
            bytes
        };
        assert_eq!(encode(&history).len(), history_bytes(true) as usize);
        assert_eq!(History::take(&mut &encode(&history)[..]).unwrap(), history);
        history.peers.push(current);
        assert_eq!(
            History::take(&mut &encode(&history)[..]),
            Err(Malformed::Field)
        );
    }
}
