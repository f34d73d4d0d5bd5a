//! Writes test stores with the real store code, as a client and its storaged would.

use crate::Target;
use reactor::{App, ArenaConfig, Completion, Driver, UringConfig, UringDriver};
use shardmap::map::{Layout, Shape};
use shardmap::unfinished::Unfinished;
use shardmap::units::{BlockRange, Blocks, Epoch, Generation, Lba, MembershipSeq, Nsid, VolumeId};
use slice::recovery::Confirmation;
use slice::{Members, Stamp};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use store::{LocalOp, PrepareOptions, SliceSpec, Store, StoreEvent, StoreOp, StoreRequest};
use uuid::Uuid;

pub(super) const HEAD: Target = Target {
    volume: VolumeId([7; 16]),
    snapshot: None,
};
const CLUSTER: Uuid = Uuid::from_u128(1);

/// Describes the slice in a slot of a volume with three shards of 1024 blocks.
pub(super) fn spec(position: u16, stride: u16, replicas: u8) -> SliceSpec {
    SliceSpec {
        nsid: Nsid(1),
        volume: HEAD.volume,
        size_blocks: 3 * 1024,
        shape: Shape {
            shard_blocks: 1024,
            stride,
            replicas,
            layout: Layout::Ring,
        },
        position,
        open_access: false,
        parent: None,
        restoring: false,
        s3: false,
        durable_checksums: false,
    }
}

#[derive(Default)]
struct Inbox(Vec<Completion>);

impl App for Inbox {
    fn on_completion(&mut self, _io: &mut dyn Driver, completion: Completion) {
        self.0.push(completion);
    }
    fn on_iteration_end(&mut self, _io: &mut dyn Driver) {}
    fn is_finished(&self) -> bool {
        false
    }
}

/// A running store with one slice.
pub(super) struct Writer {
    path: PathBuf,
    store: Store,
    events: Vec<StoreEvent>,
    // Dropped after the store, which holds buffers of its arena.
    io: UringDriver,
}

impl Writer {
    /// Creates a store with one slice, and stamps it with a sequence number and an in-sync set.
    pub(super) fn new(dir: &Path, spec: SliceSpec, (seq, in_sync): (u64, u64)) -> Self {
        let path = dir.join(format!("disk{}", spec.position));
        let options = PrepareOptions {
            size_bytes: Some(32 << 20),
            ..PrepareOptions::new(CLUSTER, Uuid::new_v4())
        };
        Store::prepare(&path, &options).unwrap();
        let mut writer = Self::start(path);
        let incomplete = false;
        writer.run(StoreOp::Local(LocalOp::Create { spec, incomplete }));
        let mut writer = writer.attach(Epoch(1));
        writer.run(StoreOp::Stamp(Stamp {
            seq: MembershipSeq(seq),
            isr: Members(in_sync),
            members: Members(in_sync),
            unfinished: Unfinished::Nothing,
        }));
        writer
    }

    /// Opens an existing store.
    pub(super) fn start(path: PathBuf) -> Self {
        let config = UringConfig {
            arena: ArenaConfig::of([112, 64, 64]),
            ..UringConfig::default()
        };
        let (mut io, mut events) = (UringDriver::new(config).unwrap(), Vec::new());
        // Like a storaged, record open IDs.
        let check = store::RevertCheck {
            random: [1, 2],
            ..Default::default()
        };
        let store =
            Store::open_with_revert_check(&mut io, (1, 1), &path, (CLUSTER, check), &mut events)
                .unwrap();
        let mut writer = Self {
            path,
            store,
            events,
            io,
        };
        assert!(matches!(writer.next_event(), StoreEvent::Opened(_)));
        writer
    }

    /// Opens the slice, as a host does when it attaches the volume or reconnects.
    pub(super) fn attach(mut self, epoch: Epoch) -> Self {
        self.run(StoreOp::OpenSlice { epoch });
        self
    }

    /// Gives the store the checksum journal.
    pub(super) fn upgrade(mut self) -> Self {
        self.store
            .enable_checksum_journal(&mut self.io, &mut self.events);
        self.run_until(|writer| writer.store.has_redundant_metadata());
        self
    }

    fn next_event(&mut self) -> StoreEvent {
        self.run_until(|writer| !writer.events.is_empty());
        self.events.remove(0)
    }

    fn run_until(&mut self, is_done: impl Fn(&Self) -> bool) {
        while !is_done(self) {
            let mut inbox = Inbox::default();
            self.io.run_once(&mut inbox);
            for completion in inbox.0 {
                self.store
                    .on_completion(&mut self.io, completion, &mut self.events);
            }
        }
    }

    fn run(&mut self, op: StoreOp) {
        let request = StoreRequest {
            id: 1,
            slice: Nsid(1),
            association: 1,
            op,
        };
        self.store.submit(&mut self.io, request, &mut self.events);
        let event = self.next_event();
        assert!(
            matches!(event, StoreEvent::Reply { result: Ok(_), .. }),
            "{event:?}"
        );
    }

    /// Durably fills each of these blocks with its byte.
    pub(super) fn write(mut self, blocks: &[(u64, u8)]) -> Self {
        for (lba, byte) in blocks {
            let mut data = self.io.arena().take(4096).unwrap();
            data.bytes_mut().fill(*byte);
            self.run(StoreOp::Write {
                range: BlockRange::new(Lba(*lba), Blocks(1)).unwrap(),
                from: data.freeze(),
                fua: true,
                generation: Generation(0),
            });
        }
        self
    }

    /// Confirms a doubtful block with this content as a guess.
    pub(super) fn guess(mut self, lba: u64, content: &[u8]) -> Self {
        let block = Confirmation {
            lba: Lba(lba),
            checksum: store::hash::block_checksum(content),
            is_guess: true,
        };
        self.run(StoreOp::Inspect(
            BlockRange::new(block.lba, Blocks(1)).unwrap(),
            Generation(0),
        ));
        self.run(StoreOp::Confirm(Generation(0), vec![block]));
        self
    }

    /// Stops the store cleanly, and returns its path.
    pub(super) fn stop(mut self) -> PathBuf {
        self.store.stop(&mut self.io, &mut self.events);
        assert!(matches!(self.next_event(), StoreEvent::Stopped));
        self.path
    }

    /// Returns the path of a copy of the store as a crash would leave it.
    pub(super) fn crash(self) -> PathBuf {
        let copy = self.path.with_extension("crashed");
        std::fs::copy(&self.path, &copy).unwrap();
        self.stop();
        copy
    }
}

/// Flips a bit in the first block of a store that matches.
pub(super) fn corrupt(path: &Path, matches: impl Fn(&[u8]) -> bool) {
    let bytes = std::fs::read(path).unwrap();
    let at = bytes.chunks(4096).position(matches).unwrap() * 4096 + 4000;
    let file = std::fs::File::options().write(true).open(path).unwrap();
    file.write_all_at(&[bytes[at] ^ 1], at as u64).unwrap();
}
