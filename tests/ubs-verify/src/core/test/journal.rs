//! Tests of the journal's serialization and replay.

use crate::core::journal::{decode, encode};
use crate::{
    Action, Completion, Handover, Initial, Journal, JournalFault, OpId, Record, VolumeInfo,
    WriterId,
};
use shardmap::units::{BlockRange, Blocks, Generation, Lba, VolumeId};

const VOLUME_INFO: VolumeInfo = VolumeInfo {
    volume: VolumeId([4; 16]),
    size_blocks: 100,
    initial: Initial::Zero,
};

fn saved() -> Vec<u8> {
    let mut journal = Journal::new(VOLUME_INFO);
    let writer = journal.hand_over(Handover::Clean);
    for lba in [1, 50, 99] {
        let action = Action::Write {
            range: BlockRange::new(Lba(lba), Blocks(1)).unwrap(),
            generation: Generation(2),
            fua: false,
        };
        let op = journal.issue(writer, action);
        journal.end(op, Completion::Ok).unwrap();
    }
    journal.take_unsaved()
}

#[test]
fn a_torn_tail_is_ignored_and_earlier_corruption_is_detected() {
    let saved = saved();
    let (records, _) = decode(&saved).unwrap();
    assert_eq!(records.len(), 2 + 2 * 3);
    let mut ends = vec![0];
    let mut bytes = Vec::new();
    for record in &records {
        encode(record, &mut bytes);
        ends.push(bytes.len());
    }
    assert_eq!(bytes, saved);
    for cut in 0..=saved.len() {
        let (some, valid_bytes) = decode(&saved[..cut]).unwrap();
        let count = ends.iter().filter(|e| **e <= cut).count() - 1;
        assert_eq!(
            (some.as_slice(), valid_bytes),
            (&records[..count], ends[count])
        );
    }
    for at in 0..*ends.iter().rev().nth(1).unwrap() {
        let mut bad = saved.clone();
        bad[at] ^= 0x10;
        let damage = decode(&bad);
        assert!(
            matches!(damage, Err(JournalFault::Corrupt { .. })),
            "byte {at}: {damage:?}"
        );
    }
}

#[test]
fn a_journal_that_contradicts_itself_is_refused() {
    assert_eq!(Journal::load(&[]).unwrap_err(), JournalFault::NoHeader);
    let op = OpId {
        writer: WriterId(1),
        seq: 9,
    };
    let how = Completion::Ok;
    for (bad, text) in [
        (Record::Begun(VOLUME_INFO), "begins twice"),
        (Record::Ended { op, how }, "was never issued"),
    ] {
        let mut bytes = saved();
        encode(&bad, &mut bytes);
        let error = Journal::load(&bytes).unwrap_err().to_string();
        assert!(error.contains(text), "{error}");
    }
}

#[test]
fn a_successful_write_of_a_fenced_writer_is_found_in_the_journal() {
    let mut bytes = saved();
    let mut fenced = Journal::load(&bytes).unwrap().journal;
    let mut holder = fenced.clone();
    holder.hand_over(Handover::Unclean);
    bytes.append(&mut holder.take_unsaved());
    let action = Action::Write {
        range: BlockRange::new(Lba(1), Blocks(1)).unwrap(),
        generation: Generation(0),
        fua: true,
    };
    let op = fenced.issue(WriterId(1), action);
    assert_eq!(
        fenced.end(op, Completion::Ok),
        Ok(()),
        "the writer does not know that it is fenced"
    );
    bytes.append(&mut fenced.take_unsaved());
    assert_eq!(Journal::load(&bytes).unwrap().fencing_violations, [op]);
}
