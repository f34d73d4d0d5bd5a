//! Crashes and power cuts in the test harness, and the checks of the store against the model after a restart.

use super::{CLIENT, Outstanding, Pending, World, config, range, read_of};
use crate::core::Core;
use crate::core::format::geometry::SUPERBLOCK_OFFSETS;
use crate::core::io::{Command, CommandId, Effect, Event, Local, Response};
use crate::core::test::device::{BLOCK, Content, coin_of};
use crate::core::test::model::backup;
use crate::core::test::torn::Torn;
use crate::core::test::{instant_restore, space_accounting};
use crate::hash::block_checksum;
use shardmap::units::{Generation, Lba, Nsid};
use std::collections::{BTreeMap, BTreeSet};

impl World {
    /// Copies the world without the state of its core, so that the copy can be crashed.
    pub(in crate::core::test) fn fork(&self) -> Self {
        Self {
            device: self.device.clone(),
            core: Core::new(config(
                self.device_bytes,
                self.can_trim,
                self.volatile_cache,
            )),
            pending: self.pending.clone(),
            order: self.order.clone(),
            outstanding: self.outstanding.clone(),
            model: self.model.clone(),
            must_mark: self.must_mark.clone(),
            responses: BTreeMap::new(),
            opened: None,
            failed: None,
            poisoned: None,
            recorder: None,
            torn: self.torn.clone(),
            offered: None,
            to_heal: Vec::new(),
            lost_in_flatten: Vec::new(),
            promises: self.promises.clone(),
            ..*self
        }
    }

    /// Cuts the power and reopens the store. With `kill`, only the process dies and the device keeps its cache.
    pub(in crate::core::test) fn crash(&mut self, kill: bool, seed: u64) {
        if kill {
            for (block, content) in self.take_in_flight() {
                self.device.write(block, content, false);
            }
            self.restart();
        } else {
            self.cut(coin_of(seed));
        }
    }

    /// Cuts the power and reopens the store. `survives` decides the outcome for each block that was not durable.
    pub(in crate::core::test) fn cut(&mut self, survives: impl FnMut() -> bool) {
        self.lose_power(survives);
        self.restart();
    }

    pub(in crate::core::test) fn lose_power(&mut self, survives: impl FnMut() -> bool) {
        let in_flight = self.take_in_flight();
        self.device.lose_power(in_flight, survives);
    }

    /// Opens the store after a power cut, cuts the power again after `completions` completions, and reopens it.
    pub(in crate::core::test) fn crash_while_opening(&mut self, completions: u64, seed: u64) {
        let interrupted = std::mem::take(&mut self.outstanding);
        self.start();
        for nth in 0..completions {
            self.complete(usize::try_from(seed >> nth & 3).expect("small"));
        }
        self.outstanding = interrupted;
        self.cut(coin_of(seed));
    }

    /// Removes all operations in flight, and returns the blocks that they were writing.
    fn take_in_flight(&mut self) -> Vec<(u64, Content)> {
        let order = std::mem::take(&mut self.order).into_iter();
        let pending = order.map(|io| self.pending.remove(&io).expect("in order"));
        let blocks = pending.filter_map(|pending| match pending {
            Pending::Write { blocks, .. } => Some(blocks),
            _ => None,
        });
        blocks.flatten().collect()
    }

    fn restart(&mut self) {
        let interrupted = std::mem::take(&mut self.outstanding);
        let before = self.opened.take().map(|status| status.incarnation);
        // Either copy of the superblock may be lost too.
        if let Some(offset) = SUPERBLOCK_OFFSETS.get((self.version % 4) as usize) {
            self.device.corrupt(offset / BLOCK);
        }
        self.reopen();
        let status = self.opened.clone();
        let status =
            status.unwrap_or_else(|| panic!("it opens after any crash: {:?}", self.failed));
        assert!(!status.clean && status.lost_at == status.incarnation);
        assert!(before.is_none_or(|before| status.incarnation > before));
        self.adopt_changes(interrupted.into_values());
        // The check reads everything. With a small cache, evicting and reloading checksums would take most of the time.
        self.core.limit_checksums(1000);
        self.check_after_restart();
        self.core.limit_checksums(self.checksum_limit);
    }

    /// Updates the model for generation changes and slice creations that were in flight and may have taken effect.
    fn adopt_changes(&mut self, interrupted: impl Iterator<Item = Outstanding>) {
        for out in interrupted {
            let Some(found) = self.generations(out.nsid) else {
                continue;
            };
            match out.command {
                Command::BeginGeneration(g) if found.contains_key(&g.0) => {
                    self.model.begin(out.nsid, g.0);
                }
                Command::CompleteGeneration(g) if found.get(&g.0) == Some(&false) => {
                    self.model.complete(out.nsid, g.0);
                }
                Command::Local(Local::DropGeneration(g)) if !found.contains_key(&g.0) => {
                    self.model.drop(out.nsid, g.0);
                }
                Command::Local(Local::Offload {
                    offloaded,
                    snapshots,
                }) if self.core.slice(Nsid(out.nsid)).unwrap().offloaded == Some(offloaded) => {
                    self.model.offload(out.nsid, &snapshots);
                }
                Command::Local(Local::Flatten { .. })
                    if self.core.slices[&out.nsid].spec.parent.is_none() =>
                {
                    self.model.flatten(out.nsid);
                }
                Command::Local(Local::Create { spec, .. }) => self.model.create(&spec),
                _ => {}
            }
        }
    }

    /// Returns the generations of a slice and whether each is pending.
    fn generations(&self, nsid: u32) -> Option<BTreeMap<u32, bool>> {
        let mut core_generations = self.core.generations(nsid)?;
        let head = self.core.slice(Nsid(nsid))?.head.0;
        core_generations.insert(head, false);
        Some(core_generations)
    }

    /// Checks that every block has a legal value in every generation, and makes that value the only legal one.
    pub(in crate::core::test) fn check_after_restart(&mut self) {
        let nsids: BTreeSet<u32> = self.core.slices().map(|s| s.spec.nsid.0).collect();
        for nsid in &nsids {
            self.check_marks(*nsid);
            let state = self.core.slice(Nsid(*nsid)).unwrap();
            assert_eq!(state.status().offloaded.0, self.model.offloaded(*nsid));
            if !state.spec.s3 || state.offloaded.is_some() {
                self.open_session(*nsid);
                self.decide_doubtful_blocks(*nsid);
            }
        }
        self.model.keep_slices(&nsids);
        for nsid in nsids {
            let found = self.generations(nsid).unwrap();
            assert_eq!(found, self.model.generations(nsid), "nsid {nsid}");
            for generation in found.into_keys() {
                for lba in self.model.known_blocks(nsid) {
                    self.pin_origin(nsid, generation, lba);
                    match self.peek(nsid, lba, generation) {
                        Some(content) => {
                            self.model.pin(nsid, generation, lba, &content);
                            // The block is intact, except perhaps in another generation. It may still be listed as
                            // failed, because a flush covers no write from before the restart.
                            let torn = self.torn.get_mut(&(nsid, lba));
                            if let Some(torn) = torn.filter(|t| t.until <= self.version) {
                                (torn.until, torn.listed) = (0, self.version + 1);
                            }
                        }
                        // Reads may fail until the block is written again.
                        None => {
                            self.torn.insert((nsid, lba), Torn::until(self.version + 1));
                        }
                    }
                }
            }
            if let Some(pending) = self.model.pending(nsid) {
                self.ok(nsid, Command::CompleteGeneration(Generation(pending)));
            }
        }
        self.settle();
        self.check_space();
    }

    /// Tells the model whether a local generation of an S3 slice has its own state for a block.
    fn pin_origin(&mut self, nsid: u32, generation: u32, lba: u64) {
        let slice = &self.core.slices[&nsid];
        if slice.spec.s3 && !slice.generations.is_offloaded(generation) {
            let (leaf, index) = slice.locate(Lba(lba));
            let own = slice.generations.owned_by(generation);
            let states = slice.leaves.get(&leaf).map_or(0, |l| l.states(index, &own));
            let is_own = states >> (2 * (lba % 16)) & 3 != 0;
            self.model.pin_origin((nsid, generation), lba, is_own);
        }
    }

    /// Returns the extents that a slice has allocated for cells that are still being copied.
    pub(in crate::core::test) fn unpacking_extents(&self, nsid: u32) -> u64 {
        let batch = self
            .core
            .merge
            .relocation
            .as_ref()
            .filter(|it| it.nsid == nsid);
        batch.map_or(0, |batch| batch.new_extents.len() as u64)
    }

    /// Checks that every extent is either free or used by a slice.
    pub(in crate::core::test) fn check_space(&self) {
        self.core.verify();
        let usage = self.core.usage();
        let used: u64 = self.core.slices().map(|s| s.used_blocks * BLOCK).sum();
        assert_eq!(
            usage.free_bytes + usage.overflow_bytes + used,
            usage.capacity_bytes
        );
        let mut claimed = 0;
        for slice in self.core.slices.values() {
            let reserved = slice.reserved_bytes.next_multiple_of(16 * BLOCK);
            let head = slice.generations.owned_by(slice.generations.head());
            let leaves = slice.leaves.values();
            let in_head = leaves.flat_map(|leaf| leaf.generation_counts_in(&head));
            let counted = match slice.excluded_extents {
                Some(_) => in_head.map(|counts| u64::from(counts.allocated)).sum(),
                None => slice.allocated,
            };
            claimed += reserved.saturating_sub(counted * 16 * BLOCK);
        }
        assert_eq!(usage.reserved_free_bytes, claimed);
    }

    fn cells_with_extent(&self, nsid: u32) -> u64 {
        let leaves = self.core.slices[&nsid].leaves.values();
        leaves.map(|leaf| u64::from(leaf.allocated())).sum()
    }

    fn count_extents(&self, nsid: u32) -> u64 {
        let leaves = self.core.slices[&nsid].leaves.values();
        BTreeSet::from_iter(leaves.flat_map(|leaf| leaf.physical())).len() as u64
    }

    pub(in crate::core::test) fn has_shared_extents(&self, nsid: u32) -> bool {
        self.count_extents(nsid) < self.cells_with_extent(nsid)
    }

    /// Checks that all merges have finished, so that each slice has exactly the extents that its generations need.
    pub(in crate::core::test) fn check_merged(&mut self) {
        self.settle();
        for slice in self.core.slices().collect::<Vec<_>>() {
            let nsid = slice.spec.nsid.0;
            assert!(self.core.is_merged(nsid), "nsid {nsid}");
            let extents = self.model.extents_needed(nsid);
            assert_eq!(self.cells_with_extent(nsid), extents, "nsid {nsid}");
            let written = space_accounting::written_blocks(&self.core, nsid);
            assert_eq!(written, self.model.blocks_written(nsid));
            if self.has_shared_extents(nsid) {
                space_accounting::check_sums(self);
            } else {
                assert_eq!(slice.used_blocks, extents * 16, "nsid {nsid}");
                space_accounting::check(self, nsid);
            }
        }
        self.check_space();
    }

    /// Reads a block without comparing it with the model. Returns `None` if an earlier write of it has failed.
    #[allow(clippy::too_many_lines, reason = "one arm per effect")]
    fn peek(&mut self, nsid: u32, lba: u64, generation: u32) -> Option<Content> {
        if instant_restore::is_missing(self, nsid, lba, generation) {
            return Some(self.model.content(nsid, 1, lba));
        }
        if let Some(snapshot) = self
            .core
            .offloaded_to(Nsid(nsid), Lba(lba), Generation(generation))
        {
            return Some(backup(nsid, snapshot.0, lba));
        }
        let mut whole = true;
        let key = (nsid, generation);
        let id = self.next_id;
        self.next_id += 1;
        let incomplete = self.core.slice(Nsid(nsid)).unwrap().incomplete;
        // Alternate between hashing, which sets unknown checksums, and reading, which does not.
        let command = if incomplete || (lba + self.version).is_multiple_of(2) {
            Command::Hash(range(lba, 1), Generation(generation))
        } else {
            read_of(generation, lba, 1)
        };
        let buffer = vec![b"untouched".to_vec()];
        let covers = BTreeMap::new();
        let out = Outstanding {
            nsid,
            command: command.clone(),
            version: 0,
            buffer,
            wanted: Vec::new(),
            covers,
        };
        self.outstanding.insert(id, out);
        let event = Event::Submitted {
            id: CommandId(id),
            nsid: Nsid(nsid),
            association: CLIENT,
            command,
        };
        let mut effects = Vec::new();
        self.core.step(self.now, event, &mut effects);
        let mut content = b"untouched".to_vec();
        while let Some(effect) = effects.pop() {
            match effect {
                Effect::ReadData {
                    io, offset_bytes, ..
                } => {
                    content = self.device.read(offset_bytes / BLOCK);
                    let sums = [block_checksum(&content)];
                    let event = if self.core.has_checksums() {
                        Event::DataDone { io, sums: &sums }
                    } else {
                        Event::IoDone { io, result: Ok(()) }
                    };
                    self.core.step(self.now, event, &mut effects);
                }
                Effect::ReadChecksums { io, offset_bytes } => {
                    let mut bytes = self.device.read(offset_bytes / BLOCK);
                    bytes.resize(4096, 0);
                    let bytes = &bytes;
                    let event = Event::MetaRead { io, bytes };
                    self.core.step(self.now, event, &mut effects);
                }
                Effect::WriteChecksums {
                    io,
                    offset_bytes,
                    bytes,
                } => {
                    self.device.write(offset_bytes / BLOCK, bytes, false);
                    let result = Ok(());
                    self.core
                        .step(self.now, Event::IoDone { io, result }, &mut effects);
                }
                Effect::FillZero { .. } => content = Vec::new(),
                Effect::Respond { command, result } => {
                    let what = |e| format!("nsid {nsid} lba {lba} of {generation}: {e}");
                    whole = result.is_ok();
                    if whole || !self.may_be_torn(key, lba, true) {
                        assert_eq!(result.map_err(what), Ok(Response::Done));
                    }
                    self.outstanding.remove(&command.0);
                }
                other => self.on_effect(other),
            }
        }
        whole.then_some(content)
    }

    fn check_marks(&mut self, nsid: u32) {
        let state = self.core.slice(Nsid(nsid)).unwrap();
        assert_eq!(state.spec.nsid.0, nsid);
        let marked = self.core.marked_regions(nsid);
        for (n, region) in self.must_mark.keys().filter(|(n, _)| *n == nsid) {
            assert!(
                marked.contains(*region),
                "nsid {n} region {region} was written unmarked"
            );
        }
    }
}
