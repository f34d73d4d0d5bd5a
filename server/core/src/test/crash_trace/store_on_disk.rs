//! A real store core on a disk in memory, with one slice of one block. The disk has a volatile cache, and completes
//! each operation at once.

use super::Random;
use shardmap::map::Shape;
use shardmap::units::{BLOCK_BYTES, Moment, Nsid, VolumeId};
use std::collections::{BTreeMap, VecDeque};
use store::core::format::directory::{self, PageCopy};
use store::core::format::geometry::{Geometry, SUPERBLOCK_OFFSETS};
use store::core::format::superblock::Superblock;
use store::core::io::{Command, CommandId, Effect, Event, Local};
use store::core::{Core, CoreConfig};
use store::hash::block_checksum;
use store::{Response, RevertCheck, SliceSpec, StoreFault};

const BLOCK: usize = BLOCK_BYTES as usize;
const DEVICE_BYTES: u64 = 64 << 20;
const ID: [u8; 16] = [5; 16];
const NSID: Nsid = Nsid(1);

/// The content of the block, as the model names it: the number of a write, or [`BAD`].
pub(super) type Value = i8;
pub(super) const BAD: Value = -1;

/// Returns the bytes that stand for a value. They are never zeroes, which a client would not copy as data.
fn bytes_of(value: Value) -> Vec<u8> {
    vec![(value + 2).cast_unsigned(); BLOCK]
}

pub(super) fn checksum_of(value: Value) -> u32 {
    block_checksum(&bytes_of(value))
}

/// For each offset, the durable block followed by the versions in the cache.
#[derive(Default)]
struct Disk(BTreeMap<u64, Vec<Vec<u8>>>);

impl Disk {
    fn read(&self, offset: u64, len_bytes: u32) -> Vec<u8> {
        let mut bytes = vec![0; len_bytes as usize];
        for (block, at) in bytes.chunks_mut(BLOCK).zip((offset..).step_by(BLOCK)) {
            if let Some(versions) = self.0.get(&at) {
                block.copy_from_slice(versions.last().unwrap());
            }
        }
        bytes
    }

    fn write(&mut self, offset: u64, bytes: &[u8], durable: bool) {
        for (block, at) in bytes.chunks(BLOCK).zip((offset..).step_by(BLOCK)) {
            let versions = self.0.entry(at).or_insert_with(|| vec![vec![0; BLOCK]]);
            if durable {
                versions.clear();
            }
            versions.push(block.to_vec());
        }
    }

    /// Keeps one version of each cached block. `choose` gets the number of versions.
    fn empty_cache(&mut self, mut choose: impl FnMut(usize) -> usize) {
        for versions in self.0.values_mut().filter(|versions| versions.len() > 1) {
            *versions = vec![versions.swap_remove(choose(versions.len()))];
        }
    }
}

pub(super) struct StoreOnDisk {
    core: Core,
    disk: Disk,
    now: Moment,
    association: u64,
    /// Where the block is on the disk.
    offset: u64,
}

fn new_core() -> Core {
    Core::new(CoreConfig {
        path: "memory".into(),
        cluster: Some(ID),
        device_bytes: DEVICE_BYTES,
        volatile_cache: true,
        can_trim: false,
        can_sweep: false,
        trim_blocks_io: false,
        checksum_cache_bytes: None,
        check_only: false,
        revert_check: RevertCheck::default(),
    })
}

impl StoreOnDisk {
    pub(super) fn new(shape: Shape, position: u16) -> Self {
        let geometry = Geometry::plan(DEVICE_BYTES, 1 << 20, true).unwrap();
        let mut disk = Disk::default();
        for index in 0..geometry.directory_pages() {
            let page = directory::encode(ID, index, 0, std::iter::empty::<PageCopy>());
            disk.write(geometry.directory_page_offset(index, 0), &page, true);
        }
        let superblock = Superblock::new(ID, ID, geometry).encode();
        for offset in SUPERBLOCK_OFFSETS {
            disk.write(offset, &superblock, true);
        }
        let mut store = Self {
            core: new_core(),
            disk,
            now: Moment::default(),
            association: 1,
            offset: 0,
        };
        store.run(Event::Start, None);
        store.run(Event::EnableChecksumJournal, None);
        let spec = SliceSpec {
            nsid: NSID,
            volume: VolumeId(ID),
            size_blocks: 1,
            shape,
            position,
            open_access: false,
            parent: None,
            restoring: false,
            s3: false,
            durable_checksums: false,
        };
        let incomplete = false;
        store
            .execute(Command::Local(Local::Create { spec, incomplete }), None)
            .unwrap();
        store
    }

    /// Returns the content of the block, whether or not the store would serve it.
    pub(super) fn value(&self) -> Value {
        self.disk.read(self.offset, BLOCK_BYTES)[0].cast_signed() - 2
    }

    pub(super) fn is_marked(&self) -> bool {
        self.core.slice(NSID).unwrap().status().mark_count > 0
    }

    pub(super) fn has_guess(&self) -> bool {
        self.core.guesses().next().is_some()
    }

    pub(super) fn corrupt(&mut self) {
        self.disk.write(self.offset, &bytes_of(BAD), true);
    }

    pub(super) fn cut_power(&mut self, random: &mut Random) {
        self.disk.empty_cache(|versions| random.below(versions));
        self.core = new_core();
        self.run(Event::Start, None);
    }

    pub(super) fn stop(&mut self) {
        self.run(Event::Stop, None);
    }

    pub(super) fn disconnect(&mut self) {
        self.execute(Command::Local(Local::AssociationGone), None)
            .unwrap();
        self.association += 1;
    }

    pub(super) fn advance_to(&mut self, now: Moment) {
        self.now = now;
        if self.core.deadline().is_some_and(|at| at <= now) {
            self.run(Event::Timer, None);
        }
    }

    pub(super) fn execute(
        &mut self,
        command: Command,
        payload: Option<Value>,
    ) -> Result<Response, StoreFault> {
        let event = Event::Submitted {
            id: CommandId(0),
            nsid: NSID,
            association: self.association,
            command,
        };
        self.run(event, payload)
            .expect("no command waits for the store's timer")
    }

    /// Runs the core until it is idle, and returns its response if it has one.
    fn run(
        &mut self,
        event: Event<'_>,
        payload: Option<Value>,
    ) -> Option<Result<Response, StoreFault>> {
        let (mut effects, mut response) = (VecDeque::from(self.step(event)), None);
        while let Some(effect) = effects.pop_front() {
            if let Effect::Respond { result, .. } = effect {
                response = Some(result);
            } else {
                effects.extend(self.carry_out(effect, payload));
            }
        }
        response
    }

    fn step(&mut self, event: Event<'_>) -> Vec<Effect> {
        let mut out = Vec::new();
        self.core.step(self.now, event, &mut out);
        out
    }

    fn carry_out(&mut self, effect: Effect, payload: Option<Value>) -> Vec<Effect> {
        let result = Ok(());
        match effect {
            Effect::ReadData {
                io, offset_bytes, ..
            } => {
                assert_eq!(offset_bytes, self.offset);
                let sums = &[checksum_of(self.value())];
                self.step(Event::DataDone { io, sums })
            }
            Effect::WriteData {
                io,
                offset_bytes,
                durable,
                ..
            } => {
                self.offset = offset_bytes;
                self.disk
                    .write(offset_bytes, &bytes_of(payload.unwrap()), durable);
                let sums = &[checksum_of(self.value())];
                self.step(Event::DataDone { io, sums })
            }
            Effect::ReadMeta {
                io,
                offset_bytes,
                len_bytes,
            } => {
                let bytes = &self.disk.read(offset_bytes, len_bytes);
                self.step(Event::MetaRead { io, bytes })
            }
            Effect::ReadChecksums { io, offset_bytes } => {
                let bytes = &self.disk.read(offset_bytes, BLOCK_BYTES);
                self.step(Event::MetaRead { io, bytes })
            }
            Effect::WriteMeta {
                io,
                offset_bytes,
                bytes,
                durable,
            } => {
                self.disk.write(offset_bytes, &bytes, durable);
                self.step(Event::IoDone { io, result })
            }
            Effect::WriteChecksums {
                io,
                offset_bytes,
                bytes,
            } => {
                self.disk.write(offset_bytes, &bytes, false);
                self.step(Event::IoDone { io, result })
            }
            Effect::Flush { io } => {
                self.disk.empty_cache(|versions| versions - 1);
                self.step(Event::IoDone { io, result })
            }
            Effect::Opened(_) | Effect::Stopped | Effect::Corrupt(_) => Vec::new(),
            other => panic!("unexpected {other:?}"),
        }
    }
}
