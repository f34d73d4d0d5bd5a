//! Tests that every metad message is unchanged after encoding and decoding, and that its encoding stays compatible with
//! earlier releases.

mod generator;

use super::*;
use crate::any_command::any_command;
use crate::host::HostState;
use capnp::Word;
use capnp::introspect::{Introspect, TypeVariant};
use capnp::message::{Builder, HeapAllocator, Reader, ReaderOptions, SegmentArray};
use capnp::schema::StructSchema;
use control_state::{ClientId, RefusalCode};
use generator::{Filler, ways};
use proptest::prelude::*;
use ubs_capnp::wire::{Decoded, Message, Wire};
use ubs_capnp::{control_capnp, host_capnp};

/// Recorded messages, one per line: the message type, its bytes and its decoded value. They were written by the release
/// before the conversions were derived from the types. New fields do not change this file. Only the Rust names in it
/// may change.
const RECORDED: &str = include_str!("test/recorded.txt");

/// A decoded value in `Debug` format, and its encoding.
type RoundTrip = (String, Vec<u8>);

/// The first field value. It is above all levels, because a level below the first one would not survive a round trip.
const FIRST_NUMBER: u32 = 20;

/// A top-level message type. All other messages are nested in one of these.
struct Root {
    name: &'static str,
    schema: fn() -> StructSchema,
    /// Builds the message's nth variation.
    filled: fn(usize) -> Vec<u8>,
    /// Decodes the message and encodes it again.
    reencode: fn(&[u8]) -> Decoded<RoundTrip>,
    /// Formats the message as text, with the names of its fields.
    text: fn(&[u8]) -> String,
}

macro_rules! root {
    ($name:literal, $of:ty, $capnp:ident::$message:ident) => {
        Root {
            name: $name,
            schema: schema::<$capnp::$message::Owned>,
            filled: |way| {
                let mut message = Builder::new_default();
                let root = message.init_root::<$capnp::$message::Builder<'_>>();
                let root = capnp::dynamic_value::Builder::from(root);
                Filler(FIRST_NUMBER).fill(root.downcast(), way);
                canonical(&message)
            },
            reencode: |bytes| {
                let value = <$of>::read(reader(&[bytes]).get_root()?)?;
                let mut message = Builder::new_default();
                value.write(message.init_root());
                Ok((format!("{value:?}"), canonical(&message)))
            },
            text: |bytes| {
                let segments = [bytes];
                let reader = reader(&segments);
                let root: $capnp::$message::Reader<'_> = reader.get_root().unwrap();
                format!("{root:?}")
            },
        }
    };
}

const ROOTS: [Root; 4] = [
    root!("question", Question, control_capnp::question),
    root!("answer", Answer, control_capnp::answer),
    root!("facts", MemberInfo, control_capnp::member_facts),
    root!("host", HostState, host_capnp::host_state),
];

fn schema<T: Introspect>() -> StructSchema {
    let TypeVariant::Struct(schema) = T::introspect().which() else {
        panic!("not a message")
    };
    schema.into()
}

fn reader<'a>(segments: &'a [&'a [u8]]) -> Reader<SegmentArray<'a>> {
    Reader::new(SegmentArray::new(segments), ReaderOptions::new())
}

/// Returns a message's canonical encoding, which does not depend on the order in which its fields were written.
fn canonical(message: &Builder<HeapAllocator>) -> Vec<u8> {
    let words = reader(&message.get_segments_for_output()).canonicalize();
    Word::words_to_bytes(&words.unwrap()).to_vec()
}

#[test]
fn every_field_of_every_message_survives() {
    for root in ROOTS {
        for way in 0..ways((root.schema)()) {
            let filled = (root.filled)(way);
            let (value, again) = (root.reencode)(&filled).unwrap();
            let (before, after) = ((root.text)(&filled), (root.text)(&again));
            assert_eq!(before, after, "{value}");
            assert!(filled == again, "{value}");
        }
    }
}

/// Returns whether `text` contains all words of `of`, in the same order.
fn has_all(text: &str, of: &str) -> bool {
    let between = [' ', ',', '(', ')', '[', ']'];
    let mut words = text.split(between);
    let mut of = of.split(between).filter(|word| !word.is_empty());
    of.all(|word| words.any(|w| w == word))
}

#[test]
fn messages_mean_what_they_meant_to_earlier_releases() {
    for line in RECORDED.lines() {
        let [name, bytes, meaning] = line.splitn(3, ' ').collect::<Vec<_>>()[..] else {
            panic!("{line}")
        };
        let digits = (0..bytes.len()).step_by(2).map(|i| &bytes[i..i + 2]);
        let bytes: Vec<u8> = digits.map(|d| u8::from_str_radix(d, 16).unwrap()).collect();
        let root = ROOTS.iter().find(|root| root.name == name).unwrap();
        let (value, again) = (root.reencode)(&bytes).unwrap();
        assert!(has_all(&value, meaning), "meant {meaning}\nmeans {value}");
        let (before, after) = ((root.text)(&bytes), (root.text)(&again));
        assert!(has_all(&after, &before), "was {before}\nis  {after}");
    }
}

#[test]
fn every_refusal_survives() {
    for code in RefusalCode::ALL {
        assert_eq!(RefusalCode::get(Ok(code.put().into())).unwrap(), code);
    }
}

proptest! {
    #[test]
    fn commands_survive(command in any_command(), client in 1u128.., sequence: u64) {
        let client = ClientId(Uuid::from_u128(client));
        let question = Question::Command { client, sequence, command };
        let mut message = Builder::new_default();
        question.write(message.init_root());
        prop_assert_eq!(Question::read(message.get_root_as_reader().unwrap()).unwrap(), question);
    }

    #[test]
    fn random_bytes_never_cause_a_panic(
        words in proptest::collection::vec(any::<u64>(), 1..40),
    ) {
        let bytes: Vec<u8> = words.iter().flat_map(|w| w.to_le_bytes()).collect();
        let segments: &[&[u8]] = &[&bytes];
        // Either answer will do: most are errors, a few decode to something.
        drop(reader(segments).get_root().and_then(Question::read));
        drop(reader(segments).get_root().and_then(Answer::read));
    }
}

#[test]
fn the_age_of_a_backup_ignores_a_time_that_a_wrong_clock_recorded() {
    let mut backups = BackupView {
        bucket: "site".into(),
        every_s: 60,
        keep: 0,
        since_unix_ms: 1_000,
        last_backup: 1,
        last_unix_ms: 5_000,
        idle: false,
    };
    assert_eq!(backups.age_ms(64_999), 59_999);
    backups.last_unix_ms = 100_000;
    assert_eq!(backups.age_ms(39_999), 38_999, "since it was scheduled");
}

#[test]
fn the_inventories_of_a_server_with_a_hundred_full_stores_fit_into_a_message() {
    use control_state::inventory::{Slice, Stamp};
    let (stores, slices) = (100, 16_384);
    let slice = Slice {
        nsid: Nsid(1),
        volume: Uuid::from_u128(1),
        size_blocks: 1024,
        shape: Shape::single(1024),
        slot: 0,
        open_access: false,
        parent: None,
        restoring: false,
        s3: false,
        incomplete: false,
        epoch: Epoch(1),
        stamp: Stamp::default(),
        head: Generation(30),
        snapshots: (1..30).map(Generation).collect(),
        held: false,
        pending_snapshots: [].into(),
        backup: Some(control_state::S3Backup {
            address: "b".repeat(128),
            generation: Generation(1),
        }),
    };
    let counters = SliceCounters {
        nsid: slice.nsid,
        volume: VolumeId([1; 16]),
        epoch: slice.epoch,
        seq: MembershipSeq(1),
    };
    let pages = InventoryPage::count(slices, stores);
    let page = InventoryPage {
        pages,
        slices: vec![slice; slices / usize::from(pages)],
        ..InventoryPage::default()
    };
    assert!(page.is_valid());
    let store = StoreReport {
        inventory: Some(page),
        counters: vec![counters; SliceCounters::REPORTED_MAX],
        ..StoreReport::default()
    };
    let contents = ReportContents {
        stores: vec![store; stores],
        ..ReportContents::default()
    };
    let question = Question::Report(Report {
        from: Reporter::Server(ServerId(1)),
        history: SeenHistory::default(),
        run: Uuid::nil(),
        client: None,
        boot_id: Uuid::nil(),
        unix_ms: 0,
        version: 1,
        contents: Some(contents),
    });
    let mut message = Builder::new_default();
    question.write(message.init_root());
    let segments = message.get_segments_for_output();
    let received = Reader::new(SegmentArray::new(&segments), link::server_reader_options());
    assert!(Question::read(received.get_root().unwrap()).unwrap() == question);
}
